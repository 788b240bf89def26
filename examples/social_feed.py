"""A social feed in which a comment never appears before its post: `python examples/social_feed.py`.

A comment is committed after its post, but a reader can get the comment from one node and then ask a stale node for the
post. Session consistency prevents this: the reader sends the token of its last response, and a node that is behind
that token does not return its stale data. A token orders the writes of each shard separately, so in a sharded cluster,
read the post with strong consistency instead.

The reader uses HTTP in order to choose its nodes. With `quorate.Objects`, `get(Post, key, consistency="session")`
keeps the token and fails over automatically. See docs/guides/read-consistency.md.
"""

import json
import sys
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import quorate
from quorate.testing import Cluster


class Post(quorate.Object):
    text: str


class Comment(quorate.Object):
    post: str
    text: str


@quorate.transaction
async def publish(t: quorate.Transaction, text: str) -> str:
    return (await t.create(Post, text=text)).key


@quorate.transaction
async def reply(t: quorate.Transaction, post: str, text: str) -> str:
    await t.get(Post, post)  # Raises ObjectNotFound unless the post exists.
    return (await t.create(Comment, post=post, text=text)).key


class Reader:
    """One user of the feed. A web application would keep the token in a cookie."""

    def __init__(self, urls: Sequence[str], consistency: str) -> None:
        self.urls = urls
        self.headers = {"quorate-consistency": consistency, "quorate-timeout": "1"}

    def get(self, path: str, node: int) -> Any:
        """Return an object's fields, or None if it is missing. Ask `node` first, and then the others in turn."""
        for _ in range(30):
            with closing(HTTPConnection(self.urls[node].removeprefix("http://"), timeout=60)) as connection:
                connection.request("GET", path, headers=self.headers)
                response = connection.getresponse()
                body = json.load(response)
            if response.status in (200, 404):
                if token := response.getheader("quorate-token"):
                    self.headers["quorate-token"] = token
                print(f"  Node {node}: {body.get('text', '(not found)')}")
                return body if response.status == 200 else None
            print(f"  Node {node} refuses with status {response.status}, so the reader asks the next node.")
            node = (node + 1) % len(self.urls)
        raise RuntimeError(f"no node could serve {path}: {body}")

    def load_post_of(self, comment_key: str) -> Any:
        """Read a comment and then its post from different nodes, as happens behind a load balancer."""
        comment = self.get(f"/comment/{comment_key}", node=0)
        return self.get(f"/post/{comment['post']}", node=2)


def main() -> None:
    print("Starting three nodes...")
    with Cluster(objects=__file__) as cluster, quorate.Objects(cluster.objects[:2], timeout=60) as feed:
        eventual, session = Reader(cluster.objects, "eventual"), Reader(cluster.objects, "session")
        with cluster.isolate(2):
            print("A network partition cuts off node 2. Ann publishes a post, and Bob comments on it.")
            cluster.wait_ready()
            post = feed.run(publish, "Ann posts: I found my cat!")
            comment = feed.run(reply, post, "Bob comments: Great news!")
            cluster.wait_ready()

            print("A reader with eventual consistency loads the comment and its post:")
            if eventual.load_post_of(comment) is not None:
                sys.exit("FAILED: node 2 has the post despite the partition.")
            print("A reader with session consistency does the same:")
            if session.load_post_of(comment) is None:
                sys.exit("FAILED: the session saw a comment without its post.")

        print("The partition heals, and the first reader reloads:")
        cluster.wait_ready()
        if eventual.load_post_of(comment) is None:
            sys.exit("FAILED: node 2 did not catch up.")
    print("OK: with session consistency, the comment never appeared without its post.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)

"""Bugs in the recipes of `quorate.AsyncClient`, and in what they stand on."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_CELL: Final = "quorate.client.shared.cas_loop"
_FOLLOW: Final = "quorate.client.shared.prefix_cache"
_HOLDING: Final = "quorate.client.recipes.lock_base"
_JOB: Final = "quorate.client.recipes.job"
_JOB_MOVES: Final = "quorate.client.recipes.job_transitions"
_LIMITER: Final = "quorate.client.recipes.rate_limiter"
_LINE: Final = "quorate.client.recipes.wait_queue"
_ONCE: Final = "quorate.client.shared.exactly_once"
_RWLOCK: Final = "quorate.client.recipes.rwlock"
_SEMAPHORE: Final = "quorate.client.recipes.semaphore"
_SESSION: Final = "quorate.client.shared.session"
_TRANSACTION: Final = "quorate.client.kv.transaction"


def _recipe(name: str, breaks: str, *changes: Change) -> Mutant:
    return Mutant(name, breaks, changes, "recipes")


MUTANTS: Final = (
    _recipe(
        "keep_alive_counts_unanswered",
        "a client never believes longer than the server in its session: it takes a keep-alive for heard that was sent",
        Change(
            _SESSION,
            "        except EtcdClientError:\n            return False\n        except TimeoutError:\n",
            "        except EtcdClientError:\n            return False\n        except TimeoutError:\n"
            "            self._lives_until_s = sent_s + self.ttl_s\n",
        ),
    ),
    _recipe(
        "held_until_the_loop_has_time",
        "`held` goes by the clock: in a loop that stood still it is true until the timer has run",
        Change(
            _SESSION,
            "0.0 if self.ended_because or self.is_expired else max(self._lives_until_s - self._loop.time(), 0.0)",
            "0.0 if self.ended_because or self.is_expired else self.ttl_s",
        ),
    ),
    _recipe(
        "block_goes_on_without_its_lock",
        "a lost lock ends its block: nobody cancels it",
        Change(_HOLDING, "        self.in_block()\n", ""),
    ),
    _recipe(
        "deletion_lost_to_compaction",
        "a holder is notified when its key is deleted: after a gap in its watch, it ignores that the key is gone",
        Change(_SESSION, "                if not answer.count:\n                    break\n", ""),
    ),
    _recipe(
        "next_in_line_does_not_look_again",
        "one holds a lock at a time: who stood in front has given up, and those before him are forgotten",
        Change(_LINE, "return not of_one", "return True"),
    ),
    _recipe(
        "departure_between_look_and_watch_missed",
        "who waits gets it in the end: the one in front left between the look and the watch, and nobody says so",
        Change(_LINE, "answer.header.revision, has_room)", "answer.header.revision + 2, has_room)"),
    ),
    _recipe(
        "claim_left_behind",
        "who gives up stands in nobody's way: the claim stays where its deletion was not answered",
        Change(
            _LINE,
            "await asyncio.sleep(RETRY_DELAY_S if error.is_transient else REFUSED_DELAY_S)",
            "return",
        ),
    ),
    _recipe(
        "one_permit_too_many",
        "never more than the limit hold a permit: one more does",
        Change(_SEMAPHORE, "capacity=self._limit)", "capacity=self._limit + 1)"),
    ),
    _recipe(
        "reader_overlooks_writer",
        "nobody reads while somebody writes: a reader waits for readers",
        Change(
            _RWLOCK,
            'return self._side("reading", READ, rivals=WRITE)',
            'return self._side("reading", READ, rivals=READ)',
        ),
    ),
    _recipe(
        "lost_answer_sends_change_again",
        "a change is done exactly once: where the answer is lost it is sent again, and nothing tells the copies apart",
        Change(_ONCE, "compare=[slot.is_unused(), *conditions],", "compare=conditions,"),
    ),
    _recipe(
        "lost_update",
        "every addition counts: whoever writes last wins",
        Change(_CELL, "result=Compare.EQUAL, mod_revision=self._revision)", "result=Compare.GREATER, mod_revision=-1)"),
    ),
    _recipe(
        "hits_of_others_not_counted",
        "a limit holds for all clients together: each goes by what it saw last",
        Change(_LIMITER, "return seen if is_certain else await hits.change(self._count)", "return seen"),
    ),
    _recipe(
        "lock_not_checked_with_the_change",
        "a transaction that requires a lock is done only while that is held: the servers are not told to look",
        Change(
            _TRANSACTION,
            "Compare.GREATER, create_revision=0) for claim",
            "Compare.GREATER, create_revision=-1) for claim",
        ),
    ),
    _recipe(
        "job_taken_from_living_worker",
        "a worker has its job for itself as long as its session lives: others take it back at once",
        Change(
            _JOB_MOVES,
            "            target=Compare.CREATE,\n            result=Compare.EQUAL,\n            create_revision=0,\n",
            "            target=Compare.CREATE,\n            result=Compare.GREATER,\n            create_revision=0,\n",
        ),
    ),
    _recipe(
        "jobs_of_dead_workers_forgotten",
        "no job is lost: those of workers that are gone stay with them",
        Change(
            _JOB_MOVES,
            "if now_s - self._recovered_s < consumers * LOOK_INTERVAL_S:",
            "if now_s >= consumers:",
        ),
    ),
    _recipe(
        "two_take_the_same_job",
        "a job has one worker: it is taken although another one was faster",
        Change(_JOB, "        compare=[is_there(job)],\n", "        compare=[],\n"),
    ),
    _recipe(
        "change_seen_by_halves",
        "what was changed together is seen together: a view is shown after each key",
        Change(
            _FOLLOW,
            "                            keys[event.kv.key] = event.kv\n                    yield keys\n",
            "                            keys[event.kv.key] = event.kv\n                        yield keys\n",
        ),
    ),
)

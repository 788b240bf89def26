"""Mutants of the failover of the objects client, the Consul client, the Consul agent and the commands."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant


def _mutant(name: str, description: str, change: Change, test: str) -> Mutant:
    check = f"tests/components/client/test_http_failover.py::{test}"
    return Mutant(f"http_client_{name}", f"Availability: {description}", (change,), "objects", check=check)


MUTANTS: Final = (
    _mutant(
        "retry_goes_to_unconfirmed_node",
        "a request goes to a node that has been silent for long, without a probe",
        Change("quorate.net.http1.failover", " and silence_s <= MAX_SILENCE_S", " and silence_s >= 0"),
        "test_idle_client_sends_no_such_write_to_a_silent_node",
    ),
    _mutant(
        "probes_do_not_overlap",
        "a new client waits for each silent address in turn",
        Change("quorate.net.http1.failover", "min(STAGGER_S, deadline_s", "min(12 * STAGGER_S, deadline_s"),
        "test_new_client_gets_past_two_silent_nodes",
    ),
    _mutant(
        "keeps_dead_connection",
        "a request waits on a dead connection although a new one works",
        Change("quorate.net.http1.failover", "attempt.abandon()", "pass"),
        "test_request_is_repeated_when_only_a_new_connection_works",
    ),
    _mutant(
        "finds_silent_nodes_in_turn",
        "the objects client does not probe the other nodes when one fails",
        Change("quorate.client.objects.node_pool", "if node.health >= Health.LEADERLESS:", "if False:"),
        "test_failure_of_a_replica_reveals_that_the_current_node_is_silent_too",
    ),
    _mutant(
        "quorum_write_stays_in_minority",
        "quorum writes keep going to a node that is cut off",
        Change("quorate.client.objects.node_pool", "if level in MAJORITY_LEVELS else", "if False else"),
        "test_client_with_short_deadlines_leaves_its_node",
    ),
    _mutant(
        "ignores_zone",
        "weak reads are spread over all zones",
        Change(
            "quorate.client.objects.node_pool", "[node for node in nodes if node.zone == self._zone] or nodes", "nodes"
        ),
        "test_weak_requests_stay_in_the_zone_while_it_works",
    ),
    _mutant(
        "agent_ignores_heartbeats",
        "an agent stays with a server that confirms no heartbeat",
        Change(
            "quorate.services.consul.client_agent.servers", "self._follow_heartbeat(server, rotation.problems)", "pass"
        ),
        "test_agent_leaves_a_server_that_passes_probes_but_confirms_no_heartbeat",
    ),
    _mutant(
        "command_waits_for_each_endpoint",
        "a command waits for each silent endpoint in turn",
        Change("quorate.cli.common.cluster_status.queries", "timeout=ENDPOINT_STAGGER_S, ", ""),
        "test_command_gets_past_silent_and_isolated_endpoints",
    ),
)

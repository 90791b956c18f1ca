"""Peers can neither flood a node's log nor silence it."""

import logging

from reference_nodes.network.log_once import MAX_MESSAGES, WINDOW_S, LogOnce
from reference_nodes.network.peers import Peers


def test_a_flood_is_bounded_and_later_messages_are_logged(caplog):
    now = 0.0
    log_once = LogOnce(logging.getLogger("dsdp.test"), lambda: now)
    for _ in range(2):
        for number in range(MAX_MESSAGES + 5):
            log_once(logging.WARNING, f"flood {number}")
    assert len(caplog.messages) == MAX_MESSAGES
    now = WINDOW_S
    for text in ("news", "news", "flood 1", "more news"):
        log_once(logging.WARNING, text)
    assert caplog.messages[MAX_MESSAGES:] == ["news (10 earlier messages were suppressed)", "more news"]


def test_quiet_messages_do_not_use_up_the_warnings(caplog):
    peers = Peers(bytes(32), (), None, None, None)
    for number in range(MAX_MESSAGES + 5):
        peers._tell(f"pod-{number}", "nobody listens there", loud=False)
    peers._tell("", "refused laptop")
    assert caplog.messages[-1:] == ["refused laptop"]

"""The leader: owns sessions, keeps their draft tries, asks for verification, drives the commit (SPEC.md, "Leader").

``machine`` takes events and hands them to the others, which are functions over a leader's ``state`` and one of its
sessions. None of them returns effects, and none calls the machine back: what should happen goes into ``leader.out``, in
order, and a session that may go on is marked with ``leader.mark_due``.

================== ==========================================================================================
``state``          what a leader knows: its sessions, ``links``, and who speaks in which channel
``session``        what it knows of one session, and of who works for that
``opening``        sessions begin, or are taken over
``choosing``       which verifier gets a session, and who is asked to draft
``workers``        the session's verifier and drafters come, fail, and are replaced
``_drafting``      the cost model decides which drafters get credit
``_local_drafts``  the node's own drafter takes turns with the target, or n-gram lookup replaces it
``_idle_scoring``  that drafter is measured on the last answer while nobody waits
``rounds``         proposals, what to verify, the verdict, ADVANCE
``commit``         blocks are voted on: the `quorum` profile
``following``      other verifiers read along
``changing_over``  a session goes on at one that did
``balance``        sessions move to a verifier that has less to do
``waiting``        sessions wait for room at a verifier
``_need``          how many verifiers and drafters the sessions would need
``ending``         sessions end, and everybody is let go
``audits``         other verifiers check a share of what was said; ``audit_book`` holds what became of it
``old_names``      what programs knew of a leader by other names, and ``old_calls`` how they called its functions
================== ==========================================================================================
"""

from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.machine import Leader

__all__ = ["Leader", "LeaderConfig"]

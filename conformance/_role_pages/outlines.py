"""What each role implements, in implementation order.

A page covers the core and, for a voter or stage, the extension that defines the role. Clauses that only address the
role's peers are left out, even if one of the role's cases cites them.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from conformance.clauses import known
from dsdproto.registry import Role


@dataclass(frozen=True)
class Step:
    """One section of a role's page."""

    title: str
    contents: str
    """Separated by spaces: clause ids, ranges of them (`B-1..9`), names of messages and records, and section numbers.
    A section number stands for the text before the section's first clause."""
    first_test: bool = False
    """Whether the role's first live case needs nothing after this step."""

    @property
    def items(self) -> list[str]:
        """The contents, with ranges expanded."""
        items = []
        for item in self.contents.split():
            if match := re.fullmatch(r"(.+-)(\d+)\.\.(\d+)", item):
                items += [f"{match[1]}{number}" for number in range(int(match[2]), int(match[3]) + 1)]
            else:
                items.append(item)
        return items


EXTENSIONS = {Role.VOTER: "quorum", Role.STAGE: "layers"}
"""The document that defines a role, where that is not the core."""

_CONNECTION = (
    Step("Terms and notation", "2.1 2.3"),
    Step("Encode frames", "7 F-1..5 B-1..9"),
    Step("Validate messages and report errors", "20.3 R-1 R-4..6 19 ERROR E-1..3 E-5 E-6 20.11"),
    Step("Connect with TLS", "4.1 T-1..8 N-1 N-2"),
    Step("Complete the handshake", "HELLO Limits ModelOffer 20.4 20.5 READY C-1..8 R-10 C-10 C-17"),
    Step("Keep the connection alive", "PING PONG H-1..4 GOODBYE C-13"),
    Step("Track channels", "9.2 C-9 CH-1..8"),
)
_CONTRACT = Step("Name prefixes", "Contract Sampling R-7 S-12 S-11 S-PFX-1..4 S-2")
_TEST_MODEL = Step("Compute the test model", "18 S-RNG-1 S-RNG-2 S-TM1-1..5")
_SAMPLING = "17.2 S-SAMP-1..7"
_LAST = "STATUS_REQUEST STATUS C-12 C-11 C-14 E-7 E-9 R-2 T-9 SEC-3"
_LAST_TITLE = "Complete the connection rules"

OUTLINES: dict[Role, tuple[Step, ...]] = {
    Role.CLIENT: (
        *_CONNECTION,
        _CONTRACT,
        Step("Open a session", "11.1 OPEN S-13 S-SAMP-1 20.6 20.7 OPENED S-1 S-7 S-14"),
        Step("Receive the stream", "BLOCK S-8 END Stats S-9 20.8 S-10 E-4", first_test=True),
        Step("Cancel and retry", "CLOSE S-15 S-17 S-20"),
        Step("Optional: origins and progress", "DrafterEntry S-18 R-8 WAIT"),
        Step(_LAST_TITLE, _LAST),
    ),
    Role.LEADER: (
        *_CONNECTION,
        _CONTRACT,
        Step("Accept a session", "11.1 OPEN S-1 S-13 S-3 S-4 20.6 S-22 K-1 20.7 K-5 L-2 E-8 ROLE-1"),
        Step("Assign a verifier", "14.1 V-1 L-1 L-3 ASSIGN ASSIGNED S-5..7 V-20 L-11 OPENED S-14"),
        Step("Run rounds", "15.1 VERIFY VERDICT R-8 R-9 V-2..6 L-6 L-10 S-9 20.8 S-SAMP-14 S-SAMP-9 V-13"),
        Step("Deliver the stream", "16.1 K-2..4 BLOCK S-8 S-17 END S-10 RELEASE L-13", first_test=True),
        Step("Handle cancellation and failures", "CLOSE S-15 L-14 L-4 L-5 L-7..9 E-4"),
        Step("Attach drafters", "12.1 L-12 ATTACH ATTACHED D-1 DETACH 20.9 D-13 D-19 D-20"),
        Step("Receive drafts", "PROPOSE D-3 D-15 D-4 D-10 D-5 D-9 ADVANCE D-7 D-18 D-6 D-17"),
        Step("Merge drafts in a trie", "13 13.1 TRIE-1..12 Stats 20.10 S-19 V-26"),
        Step("Optional: origins, progress and capacity", "DrafterEntry S-18 PROGRESS WAIT S-21 CAPACITY C-15"),
        Step(_LAST_TITLE, _LAST),
    ),
    Role.DRAFTER: (
        *_CONNECTION,
        _CONTRACT,
        Step("Accept a session", "12.1 ATTACH ATTACHED D-1 D-14 D-2 E-8 S-3 S-4 S-13 DETACH 20.9 D-13 ROLE-2 D-8"),
        Step("Propose tokens", "PROPOSE D-3 D-15 D-4 D-10 D-6 D-17 ADVANCE D-7 D-16", first_test=True),
        Step(_LAST_TITLE, _LAST),
        Step("Recommended: sample like the target", f"D-11 S-SAMP-10 S-RNG-1 S-RNG-2 {_SAMPLING}"),
        Step("Optional: the test model", "S-TM1-1..5"),
        Step("Optional: scores, other samplers and model changes", "D-5 S-22 D-20"),
    ),
    Role.VERIFIER: (
        *_CONNECTION,
        _CONTRACT,
        _TEST_MODEL,
        Step("Choose a token", f"S-RNG-3 {_SAMPLING} S-SAMP-8 S-SAMP-9"),
        Step("Accept a session", "14.1 ASSIGN ASSIGNED V-1 V-9 E-8 S-3..7 20.6 S-13 S-16 RELEASE V-12 ROLE-2"),
        Step(
            "Verify a tree",
            "VERIFY R-8 V-2..5 S-SAMP-12 S-SAMP-14 S-9 VERDICT V-10 V-6 V-13",
            first_test=True,
        ),
        Step("Serve several sessions", "V-7 V-8 V-11 S-SAMP-13 S-17 CAPACITY C-15"),
        Step(_LAST_TITLE, _LAST),
        Step("Optional: prefix caching, progress and other samplers", "V-20 V-26 PROGRESS V-18 S-22 V-19"),
    ),
    Role.VOTER: (
        *_CONNECTION,
        _CONTRACT,
        Step("Promise a view", "16.3 Q-1..3 ENLIST ENLISTED Q-10..17 Q-60 DISMISS 20.12"),
        Step("Vote", "PREPARE VOTE Q-20..25 20.8 COMMIT Q-39", first_test=True),
        Step("Serve clients that resume", "RESUME OPENED BLOCK END CLOSE Q-50..52 Q-54 S-1 S-8 S-10"),
        Step("Suspect the leader", "16.8 Q-40..42 Q-45"),
        Step("Restart and discard sessions", "Q-61..63 E-8"),
        Step(_LAST_TITLE, f"{_LAST} K-5"),
    ),
    Role.STAGE: (
        *_CONNECTION,
        Step("Offer layers", "14.7 LY-1 S-11 S-16 OFFERS C-18"),
        Step("Compute the test model", "S-TM1-1 S-TM1-2 S-TM1-5 S-TM1-6"),
        Step("Accept a seat", "SEAT SEATED VACATE LY-2 LY-3 E-8"),
        Step("Compute rows", "ROWS PASSED LY-4..6", first_test=True),
        Step(_LAST_TITLE, _LAST),
    ),
}


def page_items(role: Role) -> list[str]:
    """Return everything on the role's page, in order."""
    return [item for step in OUTLINES[role] for item in step.items]


def page_clauses(role: Role) -> list[str]:
    """Return the ids of the clauses on the role's page, in order."""
    return [item for item in page_items(role) if item in known()]

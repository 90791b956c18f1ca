"""What a leader knows of one session: the verified prefix, the draft trie, who drafts, who verifies."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field
from math import inf

from dsdproto.commit.ballot import Ballot
from dsdproto.effects import Key
from dsdproto.policy._estimates import DrafterCosts
from dsdproto.policy._forward_time import Contender
from dsdproto.policy._lookup import Lookup
from dsdproto.policy._planner import Decision, DraftPlanner, Mode
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.policy.lag import LagEstimator
from dsdproto.policy.windows import Adaptive, WindowPolicy
from dsdproto.prefix import PrefixChain
from dsdproto.registry import Finish
from dsdproto.trie import DraftTrie, Source, Subtree, Waste
from dsdproto.wire.messages import Assigned, Block, Contract, DrafterEntry, Stats, Stretch

MAX_DRAFTER_NUMBER = 255
"""``origins`` has one byte a token."""
EVERYTHING = 1 << 62
"""In :attr:`VerifierSeat.told`: every token of the session came from there."""


@dataclass(frozen=True, slots=True)
class Answers:
    """The target that a stream comes from: what OPENED says (clause S-14)."""

    model: str
    profile: bytes
    profile_text: str


WASTE_CAUSES = tuple(Waste)
"""Order of ``Stats.waste`` (SPEC.md, registry "waste causes")."""


@dataclass(frozen=True, slots=True)
class BlockRecord:
    """What is stored before a block is delivered: a step of the stream, by name (clause K-2)."""

    session: bytes
    view: int
    height: int
    position: int
    """length of the prefix that the block extends"""
    base: bytes
    """its full digest"""
    tokens: tuple[int, ...]
    digest: bytes
    """full digest after the block"""


@dataclass(frozen=True, slots=True)
class EndRecord:
    """What is stored before END is sent; as records are stored in order, no BLOCK can come after it (clause K-3)."""

    session: bytes
    finish: int
    position: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class Note:
    """Something that an operator may want to know; delivered to the application, never to peers."""

    text: str
    session: bytes | None = None


@dataclass(frozen=True, slots=True)
class TakeOver:
    """A voter asks the leader of its own node to lead a session from here on (clause Q-41)."""

    session: bytes
    contract: Contract
    group: tuple[bytes, ...]
    view: int
    committed: tuple[int, ...]
    """known to be committed, after the prompt"""
    finished: bool
    """the log ends the stream: no verifier is needed to bring it to its end"""
    answers: Answers
    """of the view before"""
    max_drafters: int
    followers: int = 0
    chain: PrefixChain | None = field(default=None, compare=False, repr=False)
    """prompt and ``committed`` with their digests, for the leader to keep; None: it hashes them itself"""


@dataclass(frozen=True, slots=True)
class Step:
    """A draft step that the target waits for."""

    started: float
    deadline: float
    sent: int
    """nodes that the drafter had proposed before it"""


@dataclass(slots=True)
class DraftingState:
    """What the cost model decided for one session."""

    planner: DraftPlanner | None = None
    decision: Decision | None = None
    """None: nothing is measured yet, or the target is too fast to time, and all drafters run freely"""
    trial_rounds: float = 0.0
    stands_in: bool = False
    """the node's own drafter takes turns until a remote one keeps up"""
    sessions: int = 1
    """that share the verifier"""
    running: tuple[Contender, ...] = ()
    """during the last forward pass"""
    lookup: Lookup | None = None
    lookup_number: int = 0
    """its number among the session's drafters"""

    @property
    def mode(self) -> Mode | None:
        return None if self.decision is None else self.decision.mode


@dataclass(slots=True)
class DrafterSeat:
    """One drafter attached to one session."""

    key: Key
    entry: DrafterEntry
    """``number`` is also its source in the trie"""
    credit: int
    """the greatest that it was told (clause D-6)"""
    sent: int = 0
    """nodes received over the life of the channel; the next one has this number plus 1"""
    known: dict[int, tuple[int, int, bool]] = field(default_factory=dict)
    """trie node id -> (the drafter's number for it, its score, its first choice there), live nodes only"""
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    lag: LagEstimator = field(default_factory=LagEstimator)
    rounds: int = 0
    """rounds in which it proposed, or in which nodes of its were verified"""
    help: float = 1.0
    """accepted nodes per such round, smoothed"""
    last_sent: tuple[int, int] = (0, 0)
    """credit and window, as it knows them"""
    spoke: bool = False
    """it proposed since the last ADVANCE"""
    useless: int = 0
    """messages since the last ADVANCE that brought no node (clause D-19)"""
    unsent: tuple[int, tuple[int, ...]] = (0, ())
    """``ref`` and ``tokens`` of what it does not know yet of the verified prefix, as it rests (clause D-18)"""
    guest: bool = False
    gives_way: bool = False
    """its drafts would make other people's answers slower just now"""
    remembers: bool = False
    """its ATTACH had a domain (clause RM-1)"""
    costs: DrafterCosts = field(default_factory=DrafterCosts)
    attached_at: float = 0.0
    """when ATTACH was sent"""
    unread: int = 0
    """verified tokens that it has not been asked to read yet"""
    busy: bool = False
    """a step from before it took turns may still be running, so its next turn cannot be timed"""
    takes_turns: bool = False
    step: Step | None = None
    exhausted_at: int = -1
    """position at which a step yielded no draft"""

    @property
    def name(self) -> Hashable:
        """Under which it is judged. A phone has a new link each time that it is unlocked, and is the same phone."""
        return self.entry.node_id if self.guest else (self.key[0], self.entry.model)

    @property
    def rests(self) -> bool:
        """It was told that it has no credit."""
        return self.last_sent[0] == 0

    @property
    def told(self) -> tuple[int, int]:
        """The earlier name of :attr:`last_sent`."""
        return self.last_sent

    @property
    def untold(self) -> tuple[int, tuple[int, ...]]:
        """The earlier name of :attr:`unsent`."""
        return self.unsent


@dataclass(frozen=True, slots=True)
class Guess:
    """A token of a verifier's own draft head."""

    token: int
    score: int
    sources: list[Source]
    """those of its node, to which drafters that propose it later are added"""


@dataclass(slots=True)
class VerifierSeat:
    """The verifier that a session is assigned to, or one that follows it."""

    key: Key
    since: float
    """when ASSIGN was sent"""
    max_nodes: int = 0
    max_context: int = 0
    ready: bool = False
    """ASSIGNED has come"""
    heard: float = -inf
    """when it last said that it is at work (clause V-18)"""
    place: int = 0
    """of the session, in line for room there"""
    round: int = 0
    told: int = EVERYTHING
    """a follower: length of the verified prefix as it knows it"""
    told_at: float = -inf
    """when it was last told something"""
    computed: int = 0
    """positions of that which it has computed"""
    step: int = 0
    """tokens of the last FOLLOW"""
    owed: int = 0
    """FOLLOWED messages that it has to send"""
    forced: int = 0
    """tokens of its last verdict that it computes with the next one (clause V-22)"""
    certificate: bytes | None = None
    """of ASSIGNED"""
    followed: bool = False
    """it followed the session until now, and has not answered a VERIFY since"""
    reads: bool = False
    """the session is to move there: it reads the text as it would any new session's, and is told nothing until then"""
    guesses: tuple[Guess, ...] = ()
    """of its last verdict"""

    def take(self, answer: Assigned) -> None:
        """It took the session, within these bounds."""
        self.ready, self.place, self.certificate = True, 0, answer.certificate
        self.max_nodes, self.max_context = answer.max_nodes, answer.max_context


@dataclass(slots=True)
class InFlight:
    """A VERIFY that waits for its verdict."""

    subtree: Subtree
    since: float
    alone: tuple[int, ...] = ()
    """for each node the number of the drafter that had proposed it, 0 where several had"""
    guesses: int = 0
    """that were asked for"""


@dataclass(slots=True)
class Session:
    id: bytes
    client: Key | None
    """the channel of the client that opened it; None: nobody reads here"""
    contract: Contract
    chain: PrefixChain
    trie: DraftTrie
    max_drafters: int
    origins: bool
    drafters: dict[Key, DrafterSeat] = field(default_factory=dict)
    left_drafters: set[int] = field(default_factory=set)
    """links whose drafter left this session or was put aside (clause D-13)"""
    passed_over: bool = False
    """a drafter was not attached, as it has much to do and another one has the same model"""
    failed_verifiers: set[int] = field(default_factory=set)
    """links whose verifier failed this session or refused it (clause L-9)"""
    full_verifiers: dict[int, float] = field(default_factory=dict)
    """links whose verifier had no room for the session, or no time, and when that was (clauses L-20, L-9)"""
    doubted_verifiers: set[int] = field(default_factory=set)
    """links whose verifier contradicted the session's (clause L-18)"""
    astray_verifiers: set[int] = field(default_factory=set)
    """links whose verifier did not know the prefix once, which is no failure yet (clause L-9)"""
    max_followers: int = 0
    followers: dict[Key, VerifierSeat] = field(default_factory=dict)
    """verifiers that read along (clause L-1)"""
    moves_to: int | None = None
    """link of the follower that is to be its verifier, where it would be better off"""
    moved_at: float = -inf
    since: float | None = None
    """when it was assigned first"""
    domain: bytes | None = None
    """whose sessions may go on from its prefix (clause V-20)"""
    logprobs: int | None = None
    """of OPEN"""
    receipt: bool = False
    """its client wants to have what the verifiers signed (clause S-24)"""
    guest: bytes | None = None
    """of OPEN; a session that was taken over has none"""
    remembered: bytes | None = None
    """the domain under which drafters may keep its answer; None: they may not (clause RM-1)"""
    stretches: list[tuple[Key, Stretch]] = field(default_factory=list)
    """with the channel of the verifier, in the order of the stream"""
    said: list[tuple[bytes, int, int]] = field(default_factory=list)
    """who verified which positions: node id, first, last and one; for spot checks (clause L-22)"""
    held: dict[bytes, int] = field(default_factory=dict)
    """leading positions that verifiers had read for others of its domain when it came, by node id"""
    noted: float = -inf
    """when others were last told that its verifier has read it (see :mod:`dsdproto.roles.leader.shared_prefixes`)"""
    lost: str = ""
    """why it lost its last verifier"""
    answers: Answers | None = None
    """once known, only such a verifier may go on (clause L-5)"""
    opened: bool = False
    """OPENED was sent, now or in an earlier view"""
    ballot: Ballot | None = None
    """of the `quorum` profile"""
    gathered: list[Block] = field(default_factory=list)
    """verified, and not proposed yet (clause Q-36)"""
    window: WindowPolicy = field(default_factory=Adaptive)
    verified_at: float = -inf
    """when the last verdict came, or the verifier was ready for the first round"""
    pace: float = 0.0
    """seconds between the last two"""
    finish: Finish | None = None
    """the end of the stream is proposed; no more rounds"""
    orphan_since: float | None = None
    """since when it has no verifier (clause L-4)"""
    entries: dict[int, DrafterEntry] = field(default_factory=dict)
    """every drafter that was ever attached, by its number"""
    announced: set[int] = field(default_factory=set)
    """numbers that the client knows"""
    verifier: VerifierSeat | None = None
    in_flight: InFlight | None = None
    waited: bool = False
    """waiting for drafts was in vain in this round"""
    view: int = 0
    height: int = 0
    """of the next block"""
    rounds: int = 0
    verified: int = 0
    accepted: int = 0
    tokens: int = 0
    """verified by this leader, whether drafted or not"""
    drafts: int = 0
    """rounds in which draft tokens were verified"""
    lengths: Counter[int] = field(default_factory=Counter)
    """rounds by how many drafted tokens they accepted"""
    overhead: float = 0.0
    """seconds of a round besides the forward, smoothed"""
    cached: int = 0
    """tokens of the prompt that its first verifier did not compute for it (clause V-26)"""
    allowed: tuple[int, int] = (0, 0)
    """drafters and followers that its client allows, for later leaders; this one may use fewer (clause Q-45)"""
    heads: dict[bytes, int] = field(default_factory=dict)
    """by node id of a verifier, the number that its draft head has in ``entries``"""
    drafting: DraftingState = field(default_factory=DraftingState)

    def forget_link(self, link: int) -> None:
        """A link is gone: its number says nothing about anybody any more."""
        for links in (self.left_drafters, self.failed_verifiers, self.doubted_verifiers, self.astray_verifiers):
            links.discard(link)

    @property
    def model(self) -> str:
        """The target that answers; empty until a verifier has said."""
        return "" if self.answers is None else self.answers.model

    @property
    def guest_seat(self) -> DrafterSeat | None:
        """Of the guest that it names, while that is attached."""
        return None if self.guest is None else next((seat for seat in self.drafters.values() if seat.guest), None)

    @property
    def may_commit(self) -> bool:
        """Blocks may be proposed: not before a majority follows the view."""
        return self.ballot is None or self.ballot.adopted

    @property
    def wants_workers(self) -> bool:
        """Rounds are to be run, or will be. A founder's stream begins at the prompt, so its workers may read that
        while the voters promise; where another leader takes over, the voters know where the stream ends.
        """
        return self.finish is None and (self.may_commit or self.view == 0)

    @property
    def committed(self) -> tuple[int, ...]:
        """Verified tokens after the prompt, as ATTACH and ASSIGN carry them."""
        return self.chain.tokens_from(len(self.contract.prompt))

    def stats(self) -> Stats:
        """Counts so far, in the form that END carries."""
        waste: Counter[Waste] = Counter()
        for (_, cause), count in self.trie.waste.items():
            waste[cause] += count
        return Stats(
            rounds=self.rounds,
            drafted=self.trie.drafted.total(),
            verified=self.verified,
            accepted=self.accepted,
            waste=tuple(waste[cause] for cause in WASTE_CAUSES),
            cached=self.cached or None,
        )

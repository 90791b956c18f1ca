"""Mutants (nodes with one injected bug) for frames, CBOR, registries, identifiers and arithmetic. An entry lists name,
bug, violated clause, the case that must detect it, and a patch: module, old text, new text."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants.broken_bytes import CBOR, READER_DECIDES
from conformance.mutants.kinds import EXEC, Mutant
from conformance.mutants.patching import Patch, Unchecked

FRAMES, CODEC, SCHEMA, KINDS, CHECKS, TOKENS = (
    f"dsdproto.wire.{name}" for name in ("frames", "codec", "schema", "kinds", "checks", "tokens")
)
FIXED, COUPLED, PHILOX, WALK = (f"dsdproto.sampling.{name}" for name in ("fixed", "coupled", "philox", "walk"))
IDENTITY, CONNECTION, GREASE, VERSIONS, PREFIX, TM1 = (
    f"dsdproto.{name}" for name in ("identity", "connection", "grease", "versions", "prefix", "testmodel")
)
VERIFY_CHECKS, RESULTS, ROUNDS = (
    "dsdproto.roles.verifier.checks",
    "dsdproto.roles.verifier.results",
    "dsdproto.roles.leader.rounds",
)
EXECUTORS, OFFERS, NUMBERS = (
    "reference_nodes.runtime.execution",
    "reference_nodes.runtime.offers",
    "conformance.examples.python.numbers",
)

LIVE_ROLES = ("verifier", "drafter", "leader", "voter", "client")
SEPARATOR_LINES = ('plain = re.sub(r"[-\\s]", "", text).lower()', 'plain = re.sub(r"[-\\s]", "", text)\n')
"""The source lines where node id parsing skips hyphens and white space."""
# Source fragments that several mutants replace.
RAISE_LIMIT = "        self._decoder.max_payload = self._hello.limits.max_payload\n"
SEND_GREASE = "        self._put(*grease_frame(self._entropy))\n"
PONG = "self._emit(0, m.Pong(sequence=message.sequence))"
PREFIX_MISMATCH = "(verify.position, verify.base) != (session.chain.position, session.chain.short)"
WALK_END_CHECK = "if child is None or stopped or len(committed) == limit:"
CHILD_LOOKUP = "children[node].get(choice.token)"
EVEN_TYPE, EVEN_KEY = "if frame.type % 2 == 0:", "if key % 2 == 0:"
NO_FAST_PATH = Patch(CODEC, "read_flat(cls, frame.payload)", "None")
"""Disables the decoder's fast path, which would bypass the patched code for common messages."""


def mutant(
    name: str,
    bug: str,
    clause: str,
    case_id: str,
    module: str,
    old: str | Unchecked,
    new: str = "",
    *more: Patch,
    hopeless: bool = False,
) -> Mutant:
    """Return a mutant that replaces the text ``old`` with ``new`` in ``module``, or disables a check there.

    It runs as a node in the role that ``case_id`` tests or, for a test vector, through the `--exec` adapter.

    :param hopeless: whether the bug is so severe that no case is expected to pass.
    """
    role = case_id.partition("/")[0].removesuffix("-link")
    other_roles = ("leader",) if role == "voter" else ()
    return Mutant(
        name,
        bug,
        clause,
        role if role in LIVE_ROLES else EXEC,
        (case_id,),
        (Patch(module, old, new), *more),
        other_roles,
        hopeless,
    )


def _cbor_mutant(
    name: str, bug: str, clause: str, case_id: str, old: str | Unchecked, new: str = "", *more: Patch
) -> Mutant:
    """Return a CBOR decoder mutant, in which the patched validator decides what is malformed."""
    return mutant(name, bug, clause, case_id, CBOR, old, new, READER_DECIDES, *more)


def _node_id_mutant(name: str, bug: str, case_id: str, pattern: str) -> Mutant:
    """Return a mutant that ignores the characters in ``pattern`` when it parses a node id."""
    first, second = (Patch(IDENTITY, old, old.replace("[-\\s]", pattern)) for old in SEPARATOR_LINES)
    return Mutant(name, bug, "N-4", EXEC, (case_id,), (first, second))


def _pong_mutant(name: str, bug: str, clause: str, case_id: str, payload: str) -> Mutant:
    """Return a mutant that sends the expression ``payload`` in PONG. In it, `right` is the correct payload."""
    return mutant(
        name,
        bug,
        clause,
        case_id,
        CONNECTION,
        PONG,
        f"right = encode_payload(m.Pong(sequence=message.sequence)); self._put(8, 0, {payload})",
        hopeless=True,  # The happy path waits for a PONG.
    )


MUTANTS: tuple[Mutant, ...] = (
    # N-1.1
    mutant("id-of-another-hash", "uses SHA3-256 as the node id", "N-1", "identity/node-id-2", IDENTITY, "hashlib.sha256(spki)", "hashlib.sha3_256(spki)"),
    # N-2.1
    mutant("key-with-a-byte-behind", "accepts a key with a trailing byte", "N-2", "identity/key-byte-behind", IDENTITY, "    try:\n        key = load_der", "    spki = spki[:91]\n    try:\n        key = load_der"),
    mutant("key-of-any-256-bit-curve", "accepts a key of any curve of 256 bits", "N-2", "identity/key-secp256k1", IDENTITY, "isinstance(key.curve, ec.SECP256R1)", "key.curve.key_size == 256"),
    # N-3.1
    mutant("check-low-bits-first", "writes the lower five bits of the check value first", "N-3", "identity/checked-example", IDENTITY, "ALPHABET[value >> 5] + ALPHABET[value & 31]", "ALPHABET[value & 31] + ALPHABET[value >> 5]"),
    mutant("check-modulo-1024", "takes the check value modulo 1024", "N-3", "identity/checked-32", IDENTITY, "CHECK_MODULUS = 1021", "CHECK_MODULUS = 1024"),
    # N-3.2
    mutant("id-in-groups-of-nine", "writes a node id in six groups of nine", "N-3", "identity/node-id-1", IDENTITY, "GROUP = 6", "GROUP = 9"),
    mutant("id-in-upper-case", "writes a node id in upper case", "N-3", "identity/node-id-1", IDENTITY, "text = checked_text(node_id)", "text = checked_text(node_id).upper()"),
    # N-4.1
    _node_id_mutant("reader-of-no-hyphens", "does not skip hyphens", "identity/text-grouped", "\\s"),
    _node_id_mutant("reader-of-no-spaces", "does not skip spaces", "identity/text-spaces", "[-\\t-\\r]"),
    _node_id_mutant("reader-of-no-form-feeds", "does not skip the bytes 0b and 0c", "identity/text-form-feeds", "[- \\t\\r\\n]"),
    mutant("reader-of-lower-case", "refuses upper case", "N-4", "identity/text-upper-case", IDENTITY, SEPARATOR_LINES[0], SEPARATOR_LINES[0].removesuffix(".lower()")),
    # N-4.2
    mutant("reader-guesses-letters", "reads 0 as the letter o", "N-4", "identity/text-refused-zero-where-o-belongs", IDENTITY, SEPARATOR_LINES[0], SEPARATOR_LINES[0] + ".replace('0', 'o')"),
    mutant("reader-of-any-length", "accepts a node id of another length", "N-4", "identity/text-refused-too-long", IDENTITY, Unchecked(within="parse_node_id")),
    mutant("reader-of-any-check", "does not compare the check characters", "N-4", "identity/text-refused-last-check-character-wrong", IDENTITY, "    if _check_digits(body) != digits:", "    plain = body + _check_digits(body)\n    if False:"),
    # N-6.1
    mutant("statement-without-zero", "omits the zero byte after the label", "N-6", "statement/join", IDENTITY, 'statement v1\\0"', 'statement v1"'),
    mutant("statement-without-length", "omits the length of the context", "N-6", "statement/join", IDENTITY, "bytes([len(name)]) + name", "name"),
    mutant("statement-of-any-purpose", "accepts a signature over the bare payload", "N-6", "statement/verify-without-the-label", IDENTITY, "    data = statement(context, payload)\n    try:", "    data = payload\n    try:"),
    # N-6.2
    mutant("context-of-256-bytes", "accepts a context of 256 bytes", "N-6", "statement/context-too-long", IDENTITY, "name = context.encode()", "name = context.encode()[:255]"),
    mutant("context-of-255-refused", "refuses a context of 255 bytes", "N-6", "statement/longest", IDENTITY, "len(name) <= 255", "len(name) < 255"),
    mutant("context-of-any-text", "accepts a context that is not ASCII", "N-6", "statement/context-not-ascii", IDENTITY, Unchecked(within="statement", about="isascii")),
    # N-7.1
    mutant("signs-by-another-hash", "signs with SHA-384", "N-7", "statement/sign", IDENTITY, "hashes.SHA256(), deterministic", "hashes.SHA384(), deterministic"),
    mutant("signature-of-a-loose-end", "accepts a signature with a trailing byte", "N-7", "statement/verify-byte-behind", IDENTITY, "key.verify(signature, data, ec", "key.verify(signature[: signature[1] + 2], data, ec"),
    mutant("signature-of-one-half", "accepts only one of the two values of s", "N-7", "statement/verify-other-half-of-s", IDENTITY, "        return False\n    return True", "        return False\n    return signature == sign(ec.derive_private_key(1, key.curve), context, payload)"),
    # F-1.1
    mutant("frame-length-of-16-bits", "reads two bytes of a frame's length", "F-1", "frame/length-65536", FRAMES, "length, type_ = head >> 8, ", "length, type_ = head >> 8 & 0xFFFF, "),
    mutant("frame-channel-signed", "reads the channel as a signed number", "F-1", "frame/highest-channel", FRAMES, 'Struct(">II")', 'Struct(">Ii")'),
    mutant("frame-type-of-7-bits", "reads seven bits of a frame's type", "F-1", "frame/highest-type", FRAMES, "head >> 8, head & 0xFF", "head >> 8, head & 0x7F"),
    # F-2.1
    mutant("hello-too-long", "sends a HELLO of more than 65536 bytes", "F-2", "verifier-link/hello-content", GREASE, "noise[3 : 3 + noise[2] % 16]", "bytes(65536)", hopeless=True),
    mutant("sends-by-its-own-limit", "checks what it sends against its own max_payload", "F-2", "leader/max-payload", CONNECTION, "if len(payload) > self.peer.limits", "if len(payload) > self._hello.limits"),
    # F-2.2
    mutant("handshake-one-byte-less", "refuses a HELLO of 65536 bytes", "F-2", "verifier-link/handshake-frame-longest", CONNECTION, "HANDSHAKE_MAX_PAYLOAD = 1 << 16", "HANDSHAKE_MAX_PAYLOAD = 65535"),
    mutant("limit-raised-at-hello", "accepts its full max_payload between HELLO and READY", "F-2", "verifier-link/ready-too-long", CONNECTION, "        self.peer = peer\n", f"        self.peer = peer\n{RAISE_LIMIT}"),
    mutant("limit-never-raised", "keeps the limit of the handshake", "F-2", "verifier-link/frame-longest", CONNECTION, RAISE_LIMIT),
    mutant("limit-of-the-smaller", "lowers its receive limit to the peer's max_payload", "F-2", "verifier-link/limit-of-the-receiver", CONNECTION, RAISE_LIMIT, "        self._decoder.max_payload = min(self._hello.limits.max_payload, self.peer.limits.max_payload)\n"),
    mutant("limit-of-the-larger", "raises its receive limit to the peer's max_payload", "F-2", "verifier-link/limit-of-the-receiver", CONNECTION, RAISE_LIMIT, "        self._decoder.max_payload = max(self._hello.limits.max_payload, self.peer.limits.max_payload)\n"),
    # F-2.3
    mutant("too-long-in-silence", "omits an ASSIGN that is too long, and ends nothing", "F-2", "leader/max-payload", CONNECTION, 'return self._too_long(channel, kind, "F-2", text)', "return []"),
    mutant("too-long-ends-the-link", "ends the connection where an ATTACH is too long", "F-2", "leader/max-payload-of-a-drafter", CONNECTION, 'return self._too_long(channel, kind, "F-2", text)', "return self.close(text)"),
    # F-3.1
    mutant("sessions-judged-when-whole", "validates the length of a session's frame when all of it is there", "F-3", "verifier-link/limit-of-the-receiver", FRAMES, "                if length > self.max_payload:", "                if length > self.max_payload and (not channel or length < len(buffer)):"),
    mutant("length-judged-with-a-byte", "waits for a byte of the payload before it validates the length", "F-3", "verifier-link/handshake-frame-too-long", FRAMES, "self._start >= FRAME_HEADER_BYTES", "self._start > FRAME_HEADER_BYTES"),
    # F-4.1
    mutant("header-in-one-piece", "drops a chunk that is less than a header", "F-4", "verifier-link/handshake-byte-by-byte", FRAMES, "        if self._failed is None:", "        if self._failed is None and len(self._buffer) + len(data) >= FRAME_HEADER_BYTES:"),
    mutant("payload-in-two-pieces", "drops a frame whose payload is not whole with its next chunk", "F-4", "verifier/long-frames-slowly", FRAMES, "                if end > len(buffer):\n", "                if end > len(buffer):\n                    self._start = len(buffer) if channel and len(buffer) > start + 9 else start\n"),
    mutant("nothing-behind-hello", "drops what comes in one chunk with HELLO", "F-4", "verifier-link/hello-and-ready-together", FRAMES, "                self._start = end\n", "                self._start = len(buffer) if type_ == 2 else end\n", hopeless=True),
    # F-5.1
    mutant("cut-off-unnoticed", "treats a link as alive after its stream ends mid-frame", "F-5", "leader/verdict-cut-off", CONNECTION, "        if self._decoder.buffered:\n", "        if self._decoder.buffered:\n            self._down('')\n            return []\n"),
    # F-5.2
    mutant("cut-off-used-at-the-end", "uses what there is of a frame when the stream ends", "F-5", "leader/verdict-cut-off", CONNECTION, "        if self._decoder.buffered:\n",
           "        if rest := bytes(self._decoder._buffer):\n            events = []\n            self._frame(Frame(rest[3], int.from_bytes(rest[4:8]), rest[8:]), self._heard, events)\n            return events + self._down('')\n        if False:\n"),
    mutant("cut-off-judged", "validates a frame of which a part has come", "F-5", "verifier-link/frame-cut-off", FRAMES, "if end > len(buffer):", "if end > len(buffer) and (type_ != 6 or len(buffer) == start + FRAME_HEADER_BYTES):"),
    # B-1.1
    mutant("sends-keys-unsorted", "writes the keys of a map in another order", "B-1", "message/encode-hello-full", CODEC, "cbor.encode_checked(item)", "cbor.encode_checked(dict(reversed(item.items())))"),
    _pong_mutant("sends-a-byte-behind", "sends a byte after the item of its PONG", "B-1", "verifier-link/cbor-on-a-closed-channel", "right + b'\\0'"),
    # B-1.2
    mutant("cbor-unread-where-closed", "does not check a payload on a closed channel", "B-1", "verifier-link/cbor-on-a-closed-channel", CONNECTION, "payload_item(frame)  # garbage stays garbage", "pass"),
    mutant("cbor-unread-under-odd-keys", "does not check the value of an unknown odd key", "B-1", "verifier-link/cbor-wrong-behind-ignored-key", CODEC,
           "    item = payload_item(frame)\n", "    item = cbor.cbor2.loads(frame.payload) if frame.payload[:4] == b'\\xa2\\x01\\x07\\x18' else payload_item(frame)\n"),
    mutant("cbor-empty-for-a-map", "treats an empty payload as an empty map", "B-1", "verifier-link/cbor-item-cut-off", CODEC, "cbor.decode(frame.payload)", "cbor.decode(frame.payload or b'\\xa0')"),
    # B-2.1
    _cbor_mutant("cbor-tags", "accepts tags", "B-2", "verifier-link/cbor-tag", ' TAG: "a tag",', "", Patch(CBOR, "        if major == UINT:\n", "        if major == TAG:\n            return self.skip(inside, depth)\n        if major == UINT:\n")),
    _cbor_mutant("cbor-null", "takes null", "B-2", "verifier-link/cbor-null-and-booleans", "        if major in _FORBIDDEN:\n", "        if payload[at] == 0xF6:\n            return UINT, 0, at + 1\n        if major in _FORBIDDEN:\n"),
    _cbor_mutant("cbor-other-simple-values", "accepts simple values that have no name", "B-2", "verifier-link/cbor-null-and-booleans", "        if major in _FORBIDDEN:\n", "        if major == SIMPLE and info < 20:\n            return UINT, 0, at + 1\n        if major in _FORBIDDEN:\n"),
    # B-3.1
    _cbor_mutant("cbor-order-at-the-top", "checks the order of keys in the outermost map alone", "B-3", "cbor/key-twice-in-an-ignored-value", "if key <= last:", "if key <= last and depth == MAX_DEPTH:"),
    _cbor_mutant("cbor-order-malformed", "sends CBOR_MALFORMED to keys out of order", "B-3", "verifier-link/cbor-keys-descend", 'CBOR_NOT_DETERMINISTIC, "B-3"', 'CBOR_MALFORMED, "B-3"'),
    # B-3.2
    _cbor_mutant("cbor-text-keys", "accepts text strings as keys", "B-3", "verifier-link/cbor-key-is-text", "                if kind != UINT:\n", "                if kind == TEXT:\n                    inside += key\n                elif kind != UINT:\n"),
    _cbor_mutant("cbor-keys-not-deterministic", "sends CBOR_NOT_DETERMINISTIC to a key of another kind", "B-3", "cbor/key-bytes", 'CBOR_MALFORMED, "B-3"', 'CBOR_NOT_DETERMINISTIC, "B-3"'),
    # B-4.1
    _pong_mutant("sends-long-integers", "sends the number of its PONG in eight bytes", "B-4", "verifier-link/cbor-deepest", "b'\\xa1\\x01\\x1b' + message.sequence.to_bytes(8)"),
    _pong_mutant("sends-indefinite-maps", "sends its PONG as a map of indefinite length", "B-4", "verifier-link/cbor-deepest", "b'\\xbf' + right[1:] + b'\\xff'"),
    # B-4.2
    _cbor_mutant("cbor-longer-lengths", "accepts lengths in more bytes than they need", "B-4", "verifier-link/cbor-not-shortest-length", "if value < (24,", "if major == UINT and value < (24,"),
    _cbor_mutant("cbor-32-bits-in-64", "accepts in eight bytes what fits into four", "B-4", "cbor/uint-4294967295-in-8", "1 << 16, 1 << 32)[info", "1 << 16, 1 << 16)[info"),
    # B-5.1
    mutant("cbor-three-levels", "refuses four levels", "B-5", "cbor/depth-4-maps", CBOR, "U64_MAX = ", "MAX_DEPTH = 3\nU64_MAX = "),
    mutant("cbor-five-levels", "does not count the payload's own map", "B-5", "verifier-link/cbor-too-deep", CBOR, "U64_MAX = ", "MAX_DEPTH = 5\nU64_MAX = "),
    _cbor_mutant("cbor-arrays-of-any-depth", "counts the depth of maps alone", "B-5", "cbor/depth-5-mixed", "self.skip(inside, depth - 1)", "self.skip(inside, depth - (major == MAP))"),
    # B-6.1
    mutant("cbor-zeros-behind", "treats zeros after the item as padding", "B-6", "verifier-link/cbor-bytes-behind", "dsdproto.wire.flat", "at != len(payload)", "any(payload[at:]) or at > len(payload)"),
    # B-7.1
    _cbor_mutant("cbor-surrogates", "accepts surrogates in text", "B-7", "verifier-link/cbor-not-utf8", "self.payload[inside:end].decode()", "self.payload[inside:end].decode(errors='surrogatepass')"),
    # B-8.1
    mutant("cbor-no-map-where-ignored", "accepts any item in a frame that it ignores", "B-8", "verifier-link/cbor-no-map", CODEC, "if type(item) is not dict:", "if type(item) is not dict and frame.type in MESSAGES:"),
    # B-9.1
    mutant("tokens-little-endian", "reads token ids with their low byte first", "B-9", "message/token-string", TOKENS, "high << 8 | low for", "low << 16 | (high & 255) << 8 | high >> 8 for"),
    mutant("tokens-of-16-bits", "writes two bytes of a token id", "B-9", "message/encode-token-string", TOKENS, '[token.to_bytes(TOKEN_BYTES, "big") for', '[(token & 0xFFFF).to_bytes(TOKEN_BYTES, "big") for'),
    # B-9.2
    mutant("client-half-tokens", "drops the rest of a token string in BLOCK", "B-9", "client/block-half-token", TOKENS, "    if rest:\n", "    data = data[: TOKEN_BYTES * count]\n    if False:\n"),
    # S-PFX-1.1
    mutant("prefix-of-no-contract", "begins all chains with one digest", "S-PFX-1", "verifier/one-prompt-twice", PREFIX, "sha256(contract)", "sha256(b'')", hopeless=True),
    mutant("prefix-of-three-bytes-in-four", "omits the highest byte of a token from the digest", "S-PFX-1", "prefix/beyond-24-bits", PREFIX, "                digest = sha256(digest + _pack_token(token))", "                digest = sha256(digest + _pack_token(token & 0xFFFFFF))"),
    # S-PFX-2.1
    mutant("noise-without-the-prompt", "draws noise at positions that do not count the prompt", "S-PFX-2", "verifier/verify-position-of-stream", "dsdproto.roles._tree_verification", "sampler, len(item.prefix),", "sampler, len(item.prefix) - item.prompt,"),
    mutant("base-without-the-prompt", "accepts a base whose position does not count the prompt", "S-PFX-2", "verifier/verify-position-of-stream", VERIFY_CHECKS, f"    if {PREFIX_MISMATCH}:",
           f"    if verify.position == session.chain.position - len(session.contract.prompt):\n        object.__setattr__(verify, 'position', session.chain.position)\n    if {PREFIX_MISMATCH}:"),
    mutant("blocks-without-the-prompt", "gives its blocks positions that do not count the prompt", "S-PFX-2", "leader/rounds-many", ROUNDS, "Block(position=session.chain.position,", "Block(position=session.chain.position - len(session.contract.prompt),", hopeless=True),
    mutant("client-any-count", "accepts a BLOCK whose position does not count the prompt", "S-PFX-2", "client/block-position-of-stream", "dsdproto.roles.client", "if block.position != self.chain.position:", "if self.chain.position - block.position not in (0, len(self.contract.prompt)):"),
    # S-PFX-3.1
    mutant("base-of-eight-bytes", "compares eight bytes of the base of a VERIFY", "S-PFX-3", "verifier/verify-first-base", VERIFY_CHECKS, PREFIX_MISMATCH, "(verify.position, verify.base[:8]) != (session.chain.position, session.chain.short[:8])"),
    mutant("voter-base-by-position", "accepts a reader's prefix by its position", "S-PFX-3", "voter/resume-other-prefix", PREFIX, " and self._digests[position].startswith(digest)", ""),
    mutant("trie-base-by-digest", "grafts drafts on the root by its digest alone", "S-PFX-3", "trie/wrong-position-of-the-root", "dsdproto.trie", "if start.position != proposal.position:", "if start.position != proposal.position and start is not self._root:"),
    # S-PFX-3.2
    mutant("corrects-the-position", "corrects the position of a VERIFY from its digest", "S-PFX-3", "verifier/verify-other-position", VERIFY_CHECKS, f"    if {PREFIX_MISMATCH}:",
           f"    if verify.base == session.chain.short:\n        object.__setattr__(verify, 'position', session.chain.position)\n    if {PREFIX_MISMATCH}:"),
    mutant("corrects-the-digest", "corrects the digest of a VERDICT from its tokens", "S-PFX-3", "leader/verdict-digest-last-bit", "dsdproto.roles.verdict_check", Unchecked("V-6", about="digest")),
    mutant("trie-corrects-the-position", "corrects the position of drafts from the digest of a node", "S-PFX-3", "trie/wrong-position-of-a-node", "dsdproto.trie", "if start.position != proposal.position:", "if start.position != proposal.position and start is self._root:"),
    # S-PFX-4.1
    mutant("short-from-the-end", "uses the last 16 bytes as the short digest", "S-PFX-4", "verdict/no-drafts", PREFIX, "self._digests[-1][:SHORT_SIZE]", "self._digests[-1][SHORT_SIZE:]"),
    mutant("client-short-end", "compares the short form of the digest of END", "S-PFX-4", "client/resume-after-end-of-half-the-digest", "dsdproto.roles.client", "(end.position, end.digest) != (self.chain.position, self.chain.digest)", "(end.position, end.digest[:16]) != (self.chain.position, self.chain.short)"),
    mutant("voter-short-digest", "votes on the short form of a digest", "S-PFX-4", "voter/prepare-half-the-digest", "dsdproto.commit.ledger", "        if PrefixChain(prepare.base, prepare.tokens).digest != prepare.digest:",
           "        if (full := PrefixChain(prepare.base, prepare.tokens).digest)[:16] != prepare.digest[:16] or object.__setattr__(prepare, 'digest', full):"),
    # S-PFX-4.2
    mutant("verifier-extends-the-base", "extends the short digest that VERIFY names", "S-PFX-4", "verifier/rounds-many", RESULTS, "    session.chain.extend(", "    session.chain._digests[-1] = request.base\n    session.chain.extend(", hopeless=True),
    mutant("leader-extends-the-short", "extends the short digest to check a verdict", "S-PFX-4", "leader/rounds-many", "dsdproto.roles.verdict_check", "= chain.digest, chain.position", "= chain.short, chain.position", hopeless=True),
    # S-RNG-1.1
    mutant("philox-keys-without-wrap", "does not add to the keys modulo 2^32", "S-RNG-1", "philox/ones", PHILOX, "((k0 + n * W0) & MASK32,", "(min(k0 + n * W0, MASK32),"),
    # S-RNG-2.1
    mutant("philox-half-the-position", "omits the high half of the position", "S-RNG-2", "philox/word-high-half-of-the-position", PHILOX, "position >> 32, _schedule_of", "0, _schedule_of"),
    mutant("philox-domain-first", "has block and domain the other way round", "S-RNG-2", "philox/word-another-domain", PHILOX, "_rounds(block, domain,", "_rounds(domain, block,"),
    # S-RNG-2.2
    mutant("words-backwards", "takes the words of a block from the last to the first", "S-RNG-2", "verifier/warm", PHILOX, "np.cumsum(fresh) - 1, tokens & 3]", "np.cumsum(fresh) - 1, ~tokens & 3]", Patch(COUPLED, "noise[token & 3]", "noise[~token & 3]"), Patch(COUPLED, "blocks.reshape(-1)", "blocks[:, ::-1].reshape(-1)")),
    mutant("word-of-a-block-each", "uses a separate random block for each token", "S-RNG-2", "verifier/seeds", PHILOX, "blocks = tokens >> 2", "blocks = tokens", Patch(COUPLED, "DOMAIN_COUPLED, position, block)", "DOMAIN_COUPLED, position, token)")),
    # S-RNG-3.1
    mutant("noise-of-domain-zero", "draws its noise in domain 0", "S-RNG-3", "verifier/warm", PHILOX, "DOMAIN_COUPLED = 1\n", "DOMAIN_COUPLED = 0\n"),
    # S-SAMP-1.1
    mutant("temperature-of-31-bits", "cuts the temperature at 2^31", "S-SAMP-1", "verifier/warm", EXECUTORS, "(sampling.temperature,", "(min(sampling.temperature, 1 << 31),"),
    mutant("temperature-one-for-greedy", "treats the lowest temperature as 0", "S-SAMP-1", "verifier/warm", EXECUTORS, "(sampling.temperature,", "(sampling.temperature * (sampling.temperature > 1),"),
    mutant("top-k-one-for-off", "treats top_k 1 as off", "S-SAMP-1", "verifier/top-k-and-top-p", EXECUTORS, "sampling.top_k,", "sampling.top_k * (sampling.top_k > 1),"),
    mutant("top-p-one-for-off", "treats the lowest top_p as off", "S-SAMP-1", "verifier/top-k-and-top-p", EXECUTORS, "sampling.top_p,", "sampling.top_p if sampling.top_p > 1 else 65536,"),
    mutant("seed-of-a-double", "holds the seed in a double", "S-SAMP-1", "verifier/seeds", COUPLED, "self.seed = seed\n", "self.seed = int(float(seed)) % (1 << 64)\n"),
    # S-SAMP-2.2
    mutant("masked-for-lowest", "treats minus infinity as a very low logit", "S-SAMP-2", "choice/refused-all-masked-0", COUPLED, " if logit != -_INF]\n    for", "]\n    for"),
    # S-SAMP-2.3
    mutant("nan-loses", "treats a NaN as minus infinity", "S-SAMP-2", "choice/refused-nan-1", COUPLED, "if logit != -_INF]\n    for", "if logit > -_INF]\n    for"),
    mutant("nothing-left-is-zero", "returns token 0 when no token is left", "S-SAMP-2", "choice/refused-all-masked-1", COUPLED, "    if not row:\n", "    row = row or [(0.0, 0)]\n    if not row:\n"),
    # S-SAMP-3.1
    mutant("minus-zero-lower", "ranks -0 below +0", "S-SAMP-3", "choice/zeros-greedy", COUPLED, "return -candidate[0], candidate[1]", "return -candidate[0], np.signbit(candidate[0]), candidate[1]"),
    mutant("rank-of-fixed-logits", "ranks by the logits in Q24", "S-SAMP-3", "choice/close-greedy", COUPLED, "return -candidate[0], candidate[1]", "return -fixed.logit_q24(candidate[0]), candidate[1]"),
    # S-SAMP-3.2
    mutant("greedy-with-top-k", "cuts by top_k at temperature 0", "S-SAMP-3", "choice/example-greedy-ignores-the-rest", COUPLED, "in row[:width]]", "in row[: 1 if p.top_k or p.top_p_q16 < Q16 else width]]"),
    mutant("greedy-as-coldest", "samples at the lowest temperature in place of 0", "S-SAMP-3", "verifier/greedy", EXECUTORS, "(sampling.temperature,", "(sampling.temperature or 1,", hopeless=True),
    # S-SAMP-4.1
    *(mutant(f"table-{name.lower()}-off", f"has a last entry of {name} that is one off", "S-SAMP-4", "fixed/tables", FIXED, "_LOG2 = np.array(", f"{name}_TABLE[-1] -= 1\n_LOG2 = np.array(") for name in ("LOG2", "TAIL", "EXP2")),
    # S-SAMP-5.1
    mutant("log-rounded", "rounds between two entries of LOG2", "S-SAMP-5", "fixed/log-drawn", FIXED, "- low) * r) >> 24)", "- low) * r + (1 << 23)) >> 24)"),
    # S-SAMP-5.2
    mutant("noise-of-one-branch", "computes all noise as that of the lower half", "S-SAMP-5", "fixed/noise-drawn", FIXED, "if word < 0x8000_0000:", "if word < 0xFFFF_0000:"),
    mutant("noise-of-even-numbers", "uses 2w instead of 2w + 1", "S-SAMP-5", "fixed/noise-lowest", FIXED, "odd = 2 * word + 1", "odd = max(2 * word, 1)"),
    # S-SAMP-5.3
    mutant("weight-shift-wraps", "shifts a weight by a count modulo 64", "S-SAMP-5", "fixed/weight-shift-counts-that-wrap", FIXED, ">> (drop >> 24)", ">> (drop >> 24 & 63)"),
    mutant("weight-without-slope", "does not interpolate between two entries of EXP2", "S-SAMP-5", "fixed/weight-drawn", FIXED, "(drop >> 12) & 0xFFF, drop & 0xFFF", "(drop >> 12) & 0xFFF, 0"),
    # S-SAMP-6.1
    mutant("logits-uncapped", "does not cap logits at 2^28", "S-SAMP-6", "fixed/logit-capped", FIXED, "LOGIT_MAX = 1 << 28", "LOGIT_MAX = 1 << 29"),
    mutant("factor-rounded", "rounds the factor of the temperature up", "S-SAMP-6", "fixed/factor", FIXED, "return (LOG2E_Q32 << 16) // temperature_q16", "return -(-(LOG2E_Q32 << 16) // temperature_q16)"),
    mutant("drop-overflows", "lets the product of difference and factor wrap at 64 bits", "S-SAMP-6", "choice/example-coldest", FIXED, "min((difference * factor) >> 32,", "min((difference * factor % (1 << 64)) >> 32 if difference * factor < 1 << 64 else 0,"),
    mutant("drop-uncapped", "keeps a token more than 64 bits below the best", "S-SAMP-6", "choice/far-plain", FIXED, "DROP_MAX = 64 << FRACTION_BITS", "DROP_MAX = 65 << FRACTION_BITS"),
    # S-SAMP-7.1
    mutant("top-k-one-more", "lets one token more stay than top_k", "S-SAMP-7", "verifier/top-k-and-top-p", EXECUTORS, "sampling.top_k,", "sampling.top_k + (0 < sampling.top_k < 9),"),
    mutant("top-k-with-ties", "lets all tokens stay that tie with the last of top_k", "S-SAMP-7", "choice/equal-top-3", COUPLED, "del row[p.top_k :]", "row = [each for each in row if each[0] >= row[: p.top_k][-1][0]]"),
    # S-SAMP-7.2
    mutant("need-without-low-bits", "omits the low 16 bits of the sum from `need`", "S-SAMP-7", "choice/need-in-its-low-bits", COUPLED, " + (((total & 0xFFFF) * top_p_q16) >> 16)", ""),
    mutant("nucleus-one-less", "omits the token that reaches `need`", "S-SAMP-7", "verifier/top-k-and-top-p", COUPLED, "del row[kept:]", "del row[max(1, kept - 1) :]", Patch(COUPLED, "head[:kept]", "head[: max(1, kept - 1)]")),
    # S-SAMP-7.3
    mutant("equal-scores-by-rank", "lets the higher logit win among equal scores", "S-SAMP-7", "choice/equal-scores-lower-id-has-the-lower-logit", COUPLED, "scored.sort()", "scored.sort(key=lambda each: each[0])"),
    mutant("equal-scores-to-the-highest", "lets the highest id win among equal scores", "S-SAMP-7", "choice/equal-scores-lower-id-has-the-higher-logit", COUPLED, "scored.sort()", "scored.sort(key=lambda each: (each[0], -each[1]))"),
    # S-SAMP-9.1
    mutant("margin-in-bits-when-greedy", "scales the margin at temperature 0", "S-SAMP-9", "choice/masked-greedy", COUPLED, "[(fixed.logit_q24(logit), token) for", "[(fixed.logit_q24(logit) * self._factor >> 32, token) for"),
    mutant("margin-of-accepted-drafts", "omits its own token from the margin of a walk", "S-SAMP-9", "verifier/chain-right", WALK, "margin = min(margin, choice.margin)", f"margin = min(margin, choice.margin) if {CHILD_LOOKUP} or not accepted else margin"),
    # S-SAMP-9.2
    mutant("margin-wraps", "reports the margin modulo 2^32", "S-SAMP-9", "choice/far-greedy", COUPLED, "min(best[0][0] - best[1][0], MARGIN_MAX)", "(best[0][0] - best[1][0]) & MARGIN_MAX"),
    mutant("margin-zero-when-alone", "reports margin 0 where there is no other token", "S-SAMP-9", "choice/single-plain", COUPLED, "Choice(best[0][1], MARGIN_MAX)", "Choice(best[0][1], 0)"),
    # S-SAMP-9.3
    mutant("accepts-by-the-margin", "accepts a drafted runner-up where the margin is small", "S-SAMP-9", "verifier/runner-up", WALK, "        committed.append(choice.token)\n",
           "        second = sampler.ranked(logits, position + len(committed), 2, ids)[-1].token\n        if choice.margin < 1 << 24 and second in children[node]:\n            choice = choice._replace(token=second)\n        committed.append(choice.token)\n"),
    mutant("leader-doubts-a-margin", "refuses a verdict whose margin is 0", "S-SAMP-9", "leader/margins-decide-nothing", "dsdproto.roles.verdict_check", "    if not tokens:\n", "    if not tokens or not verdict.margin:\n", hopeless=True),
    # S-SAMP-11.1
    mutant("cost-rounded-down", "rounds costs down", "S-SAMP-11", "score/rounds-up", NUMBERS, "round(-16 *", "int(-16 *"),
    mutant("cost-wraps", "reports costs modulo 256", "S-SAMP-11", "score/cap", NUMBERS, 'min(255, round(-16 * math.log2(given["weight"] / given["total"])))', 'round(-16 * math.log2(given["weight"] / given["total"])) % 256'),
    # S-SAMP-12.1
    mutant("walk-of-one-row", "chooses all tokens of a walk from the row of the base", "S-SAMP-12", "verifier/chain-right", WALK, "logits, ids = row_of(node)", "logits, ids = row_of(0)"),
    mutant("walk-takes-likely-drafts", "commits any draft that the target's row has", "S-SAMP-12", "verifier/runner-up", WALK, "        committed.append(choice.token)\n",
           "        choice = choice._replace(token=next((token for token in children[node] if logits[token] > -1e30), choice.token))\n        committed.append(choice.token)\n"),
    # S-SAMP-12.2
    mutant("walk-of-first-children", "checks the first child of a node alone", "S-SAMP-12", "verdict/second-sibling", WALK, CHILD_LOOKUP, "dict(list(children[node].items())[:1]).get(choice.token)"),
    mutant("walk-ends-at-a-leaf", "ends a walk at an accepted leaf, without a token of its own", "S-SAMP-12", "verdict/chain-all-right", WALK, WALK_END_CHECK, "if child is None or stopped or len(committed) == limit or not children[child]:"),
    mutant("walk-of-six-nodes", "ends a walk after six accepted nodes", "S-SAMP-12", "verifier/chain-right", WALK, CHILD_LOOKUP, f"{CHILD_LOOKUP} if len(accepted) < 6 else None"),
    # S-SAMP-12.3
    mutant("walk-to-any-node", "continues at a node with its token below another parent", "S-SAMP-12", "verdict/right-token-below-the-wrong-node", WALK, CHILD_LOOKUP, f"{CHILD_LOOKUP} or (tokens.index(choice.token) + 1 if choice.token in tokens else None)"),
    mutant("walk-on-by-itself", "continues after a wrong draft", "S-SAMP-12", "verifier/chain-partly", WALK, CHILD_LOOKUP, f"{CHILD_LOOKUP} or next(iter(children[node].values()), None)"),
    # S-SAMP-13.1
    mutant("rows-of-rejected-drafts", "leaves rejected drafts in its cache", "S-SAMP-13", "verifier/drafts-change-nothing", "dsdpmodels.tm1", "        return contexts\n", "        self._known[key][1][-1] = contexts[-1]\n        return contexts\n"),
    # S-SAMP-14.1
    mutant("first-stop-token-alone", "knows the first of the stop tokens alone", "S-SAMP-14", "verifier/ends-every-way", "dsdproto.session", "last in contract.stop_tokens", "last in contract.stop_tokens[:1]", Patch(WALK, "token in stop\n", "token in stop[:1]\n")),
    # S-SAMP-14.2
    mutant("accepts-below-a-stop-token", "names a node below the stop token as accepted", "S-SAMP-14", "verifier/stop-token", WALK, "        stopped = choice.token in stop\n", "        stopped = choice.token in stop\n        if stopped and child:\n            accepted += children[child].values()\n"),
    # S-TM1-1.1
    mutant("tm1-unknown-keys", "ignores unknown keys of a TM-1 name", "S-TM1-1", "tm1/refused-unknown-key", TM1, "            if key not in _KEYS:\n", "            if key not in _KEYS:\n                continue\n"),
    mutant("tm1-leading-zeros", "accepts leading zeros in a TM-1 name", "S-TM1-1", "tm1/refused-leading-zero", TM1, "_NAME.match(name)", "_NAME.match(re.sub('=0+(?=[0-9])', '=', name))"),
    mutant("tm1-highest-refused", "refuses the highest values in a TM-1 name", "S-TM1-1", "tm1/name-highest", TM1, "SEED_MAX, 0)", "SEED_MAX >> 1, 0)"),
    mutant("tm1-any-agreement", "accepts an agreement beyond 65536", "S-TM1-1", "tm1/refused-agreement-too-large", TM1, "0, Q16, Q16)", "0, Q16 + 1, Q16)"),
    mutant("tm1-bare-refused", "refuses the name `tm-1`", "S-TM1-1", "tm1/name-bare", TM1, "if match is None:", "if match is None or not match[1]:"),
    mutant("tm1-one-order", "accepts the keys of a TM-1 name in their canonical order alone", "S-TM1-1", "tm1/name-any-order", TM1, "if attribute in values:", "if attribute in values or (values and key == 'v'):"),
    # S-TM1-1.2
    mutant("tm1-name-without-defaults", "omits `v` and `s` where they have their defaults", "S-TM1-1", "tm1/name-bare", TM1, 'key in "vs" or ', ""),
    mutant("tm1-name-with-defaults", "writes all keys", "S-TM1-1", "tm1/name-seed", TM1, 'key in "vs"', "key"),
    mutant("tm1-name-sorted", "writes the keys in the order of the alphabet", "S-TM1-1", "tm1/name-all-keys", TM1, '",".join(parts)', '",".join(sorted(parts))'),
    # S-TM1-2.1
    mutant("context-of-a-signed-shift", "shifts the context as a signed number", "S-TM1-2", "tm1/row-0-3", TM1, "mixed ^ (mixed >> 32)", "(mixed ^ (mixed - (mixed >> 63 << 64) >> 32)) & _MASK64"),
    # S-TM1-3.1
    mutant("tm1-bytes-backwards", "reads the logit bytes in reverse order", "S-TM1-3", "tm1/row-0-0", TM1, '"little"', '"big"'),
    mutant("tm1-place-by-modulo", "finds the tokens of a row by a remainder", "S-TM1-3", "tm1/row-0-0", TM1, "((place * (self.vocabulary // 4 - 1)) >> 32)", "(place % (self.vocabulary // 4 - 1))"),
    mutant("tm1-ends-too-seldom", "uses an EOS threshold that is too low by one", "S-TM1-3", "tm1/row-ends-at-the-last-chance", TM1, "< self.eos_q16:", "< self.eos_q16 - 1:"),
    # S-TM1-4.1
    mutant("tm1-agrees-too-seldom", "uses an agreement threshold that is too low by one", "S-TM1-4", "tm1/row-agrees-at-the-last-chance", TM1, "0xFFFF < self.agreement_q16:", "0xFFFF < self.agreement_q16 - 1:"),
    # S-TM1-4.2
    mutant("tm1-one-drafter", "omits the number of the drafter", "S-TM1-4", "tm1/row-does-not-agree-at-its-chance", TM1, "context, self.drafter)", "context, 0)"),
    mutant("tm1-drafter-of-one-domain", "makes a drafter's own row in the domain of the target", "S-TM1-4", "tm1/row-does-not-agree-at-its-chance", PHILOX, "DOMAIN_TM1_DRAFT = 17", "DOMAIN_TM1_DRAFT = 16"),
    # S-TM1-5.1
    *(mutant(f"{role}-name-in-another-order", "offers TM-1 with the keys of its name in another order", "S-TM1-5", f"{role}/canonical-name", TM1, '",".join(parts)', '",".join(parts[::-1])', hopeless=True) for role in ("verifier", "drafter")),
    # S-TM1-5.2
    mutant("token-zero-ends-all", "ends any stream at token 0", "S-TM1-5", "leader/token-zero", "dsdproto.session", "last in contract.stop_tokens", "last in (0, *contract.stop_tokens)"),
    mutant("token-zero-ends-none", "does not treat token 0 as a stop token", "S-TM1-5", "leader/token-zero", "dsdproto.session", "last in contract.stop_tokens", "last and last in contract.stop_tokens"),
    #
    mutant("types-odd-on-zero-alone", "refuses an unknown odd type in a session", "R-1", "verifier-link/types-in-a-session", CODEC, EVEN_TYPE, "if frame.type % 2 == 0 or frame.channel:"),
    mutant("keys-odd-private-alone", "refuses unknown odd keys below 33", "R-1", "verifier-link/keys-in-a-session", SCHEMA, EVEN_KEY, "if key % 2 == 0 or key < 33:"),
    mutant("keys-odd-at-the-top-alone", "refuses unknown odd keys in records", "R-1", "verifier-link/hello-odd-keys", SCHEMA, EVEN_KEY, "if key % 2 == 0 or spec.type is None:"),
    mutant("features-odd-refused", "refuses unknown odd features that are no grease", "R-1", "verifier-link/features-unknown", VERSIONS, "feature % 2 == 0 and", "feature not in GREASE_FEATURES and"),
    mutant("roles-odd-refused", "refuses unknown odd roles", "R-1", "verifier-link/roles-unknown", VERSIONS, "role % 2 == 0 and ", ""),
    #
    mutant("types-even-on-zero-alone", "ignores an unknown even type in a session", "R-1", "verifier-link/types-in-a-session", CONNECTION, "            foreign = ", "            if kind is None and frame.channel:\n                return\n            foreign = "),
    mutant("keys-even-on-zero-alone", "ignores an unknown even key in VERIFY", "R-1", "verifier-link/keys-in-a-session", SCHEMA, EVEN_KEY, "if key % 2 == 0 and spec.plane != 'verify':"),
    mutant("keys-even-at-the-top-alone", "ignores unknown even keys in records", "R-1", "verifier-link/hello-even-key-inside", SCHEMA, EVEN_KEY, "if key % 2 == 0 and spec.type is not None:"),
    mutant("key-zero-ignored", "ignores the unknown key 0", "R-1", "message/ping-even-key-0", SCHEMA, EVEN_KEY, "if key and key % 2 == 0:"),
    #
    mutant("odd-types-unread", "accepts any payload in a frame of an unknown odd type", "R-1", "breach/null-in-ignored-grease", CODEC, "        payload_item(frame)\n        return None\n", "        return None\n"),
    mutant("odd-types-looked-into", "refuses even keys in a frame of an unknown odd type", "R-1", "verifier-link/types-odd", CODEC, "        payload_item(frame)\n        return None\n",
           "        if 2 in payload_item(frame):\n            raise PeerError(ErrorCode.MESSAGE_INVALID, 'R-1', 'an even key')\n        return None\n", hopeless=True),
    #
    mutant("private-types-ignored", "ignores even private types", "R-2", "verifier-link/private-code-points", CONNECTION, "            foreign = ", "            if 0xC0 <= frame.type < 0xE0:\n                return\n            foreign = "),
    mutant("private-types-refused", "refuses odd private types", "R-2", "verifier-link/private-code-points", CODEC, EVEN_TYPE, "if frame.type % 2 == 0 or 0xC0 <= frame.type < 0xE0:"),
    mutant("private-keys-ignored", "ignores even private keys", "R-2", "verifier-link/private-code-points", SCHEMA, EVEN_KEY, "if key % 2 == 0 and key < 64:"),
    mutant("private-features-ignored", "ignores even private features", "R-2", "verifier-link/private-code-points", VERSIONS, "feature % 2 == 0 and", "feature % 2 == 0 and feature < 0xC000 and"),
    mutant("private-roles-ignored", "ignores even private roles", "R-2", "verifier-link/private-code-points", VERSIONS, "role % 2 == 0 and", "role % 2 == 0 and role < 0xC000 and"),
    #
    mutant("uses-a-free-type", "sends a frame of an odd type that is not assigned", "R-2", "verifier-link/private-code-points", CONNECTION, PONG, f"self._put(0x1B, 0, b'\\xa0'); {PONG}", hopeless=True),
    _pong_mutant("uses-a-free-key", "sends an odd key that is not assigned", "R-2", "verifier-link/private-code-points", "b'\\xa2' + right[1:] + b'\\x03\\x00'"),
    mutant("uses-a-free-feature", "offers an odd feature that is not assigned", "R-2", "verifier-link/private-code-points", GREASE, "{*hello.features, feature}", "{*hello.features, feature, 99}", hopeless=True),
    mutant("uses-a-free-role", "declares an odd role that is not assigned", "R-2", "verifier-link/private-code-points", GREASE, "replace(hello, ", "replace(hello, roles=(*hello.roles, 99), ", hopeless=True),
    mutant("uses-a-free-error-code", "refuses with a code that is not assigned", "R-2", "verifier-link/private-code-points", "dsdproto.errors", "code=int(self.code),", "code=int(self.code) + 1,"),
    #
    mutant("records-that-lack", "accepts records without their mandatory fields", "R-4", "message/limits-without-max-channels", SCHEMA, "elif absent is not REQUIRED:\n            put(built, absent)", "elif absent is not REQUIRED or spec.type is None:\n            put(built, 1 if absent is REQUIRED else absent)"),
    mutant("lacking-number-is-zero", "treats a mandatory number that is missing as 0", "R-4", "leader/open-no-max-drafters", SCHEMA, "        elif absent is not REQUIRED:\n", "        elif absent is REQUIRED and type(convert.__self__) is Uint:\n            put(built, 0)\n        elif absent is not REQUIRED:\n"),
    mutant("lacking-tokens-are-none", "treats a mandatory token string that is missing as an empty one", "R-4", "message/verify-least-without-tokens", SCHEMA, "        elif absent is not REQUIRED:\n", "        elif absent is REQUIRED and type(convert.__self__) is Tokens:\n            put(built, ())\n        elif absent is not REQUIRED:\n"),
    #
    mutant("text-for-a-number", "treats a text as the number that it spells", "R-5", "verifier-link/field-kind", KINDS, "        if type(item) is not int:\n", "        if type(item) is str:\n            return int(item)\n        if type(item) is not int:\n"),
    mutant("text-for-bytes", "accepts a text where a byte string belongs", "R-5", "message/ready-negotiated-is-text", KINDS, "    def from_item(self, item: Any) -> bytes:\n", "    def from_item(self, item: Any) -> bytes:\n        item = item.encode() if type(item) is str else item\n"),
    mutant("bytes-too-short", "accepts byte strings that are too short", "R-5", "verifier/assign-session-id", KINDS, "not self.min <= len(item) <= self.max", "len(item) > self.max"),
    mutant("bytes-too-long", "accepts byte strings that are too long", "R-5", "message/verify-base-longer", KINDS, "not self.min <= len(item) <= self.max", "len(item) < self.min"),
    mutant("text-by-characters", "counts the characters of a text, not its bytes", "R-5", "message/error-text-longer-in-bytes", KINDS, "len(item.encode())", "len(item)"),
    mutant("tokens-too-few", "accepts an empty prompt", "R-5", "verifier/assign-prompt-empty", KINDS, "not self.min_items <= count <= self.max_items", "count > self.max_items"),
    mutant("tokens-too-many", "accepts more tokens than a field holds", "R-5", "message/verify-least-too-long", KINDS, "not self.min_items <= count <= self.max_items", "count < self.min_items"),
    #
    mutant("highest-number-refused", "refuses the highest value of a number", "R-5", "message/verdict-margin-most", KINDS, "type(item) is int and self.min <= item <= self.max", "type(item) is int and self.min <= item <= min(self.max, (1 << 31) - 1)", NO_FAST_PATH),
    mutant("longest-text-refused", "refuses a text of as many bytes as its field holds", "R-5", "message/error-text-longest", KINDS, "size > self.max", "size >= self.max"),
    mutant("most-tokens-refused", "refuses as many tokens as a field holds", "R-5", "message/verify-tokens-most", KINDS, "count <= self.max_items", "count < self.max_items", NO_FAST_PATH),
    #
    mutant("hello-features-unordered", "accepts features in any order", "R-6", "verifier-link/hello-features-descend", CHECKS, '    ascending("features", hello.features)\n'),
    mutant("stop-tokens-twice", "accepts a stop token twice", "R-6", "verifier/assign-stop-twice", CHECKS, '"stop_tokens", contract.stop_tokens)', '"stop_tokens", tuple(dict.fromkeys(contract.stop_tokens)))'),
    mutant("drafters-in-any-order", "accepts the drafters of BLOCK in any order", "R-6", "client/drafters-descend", CHECKS, Unchecked(within="_block")),
    #
    mutant("stop-tokens-of-any-id", "accepts stop tokens outside the vocabulary", "R-7", "verifier/assign-stop-outside", CHECKS, '    _within("stop_tokens", contract.stop_tokens, contract.vocabulary_size)\n'),
    mutant("assign-of-any-id", "does not check `committed` of ASSIGN against the vocabulary as it reads it", "R-7", "verifier/assign-committed-outside", CHECKS, "assign.committed,", "(),"),
    mutant("attach-of-any-id", "does not check `committed` of ATTACH against the vocabulary as it reads it", "R-7", "drafter/attach-committed-outside", CHECKS, "attach.committed,", "(),"),
    mutant("ids-at-the-ends", "checks only the first and the last token of a string against the vocabulary", "R-7", "message/open-prompt-outside-within", CHECKS, "max(tokens) >= vocabulary_size", "max(tokens[0], tokens[-1]) >= vocabulary_size"),
    #
    mutant("parents-too-few", "accepts fewer parents than tokens", "R-8", "verifier/verify-parents-short", CHECKS, "len(values) != count", "len(values) > count"),
    mutant("parents-too-many", "accepts more parents than tokens", "R-8", "verifier/verify-parents-long", CHECKS, "len(values) != count", "len(values) < count"),
    mutant("scores-of-any-number", "accepts another number of scores than of tokens", "R-8", "leader/drafter-scores-short", CHECKS, "propose.scores,", "None,"),
    mutant("origins-of-any-number", "accepts another number of origins than of tokens", "R-8", "client/origins-short", CHECKS, "block.origins,", "None,"),
    mutant("propose-of-any-parents", "does not check the parents of PROPOSE", "R-8", "leader/drafter-parent-cycle", CHECKS, "propose.parents,", "None,"),
    #
    mutant("leader-says-another-code", "refuses a VERDICT without token and finish with COMPUTE_FAILED", "R-9", "leader/verdict-without-token", CHECKS, Unchecked(within="_verdict"), "",
           Patch("dsdproto.roles.verdict_check", 'raise _invalid("V-6", "the verdict has no token; at least one is required")', "raise PeerError(ErrorCode.COMPUTE_FAILED, 'V-6', 'no token')")),
    #
    mutant("no-grease-feature", "sends no grease feature", "R-10", "verifier-link/sends-grease", GREASE, "{*hello.features, feature}", "hello.features"),
    mutant("no-grease-key", "sends no grease key", "R-10", "verifier-link/sends-grease", GREASE, "extra={key: noise[3 : 3 + noise[2] % 16]}", "extra={}"),
    mutant("no-grease-in-a-dialers-hello", "greases its HELLO as the acceptor alone", "R-10", "verifier-link/dials-and-greases", CONNECTION, "greased_hello(hello, entropy)", "greased_hello(hello, entropy) if side is Side.ACCEPTOR else encode_payload(hello)"),
    mutant("no-grease-frame-of-a-dialer", "sends a grease frame as the acceptor alone", "R-10", "verifier-link/dials-and-greases", CONNECTION, SEND_GREASE, f"        if self.side is Side.ACCEPTOR:\n    {SEND_GREASE}"),
    mutant("grease-when-asked", "sends its grease frame with its first PONG", "R-10", "verifier-link/grease-drawn-anew", CONNECTION, SEND_GREASE, "", Patch(CONNECTION, PONG, f"self.sent.messages[8] or self._put(*grease_frame(self._entropy)); {PONG}")),
    *(mutant(f"one-grease-{what}", f"sends the same grease {what} each time", "R-10", "verifier-link/grease-drawn-anew", GREASE, f"noise[{byte}] % len(GREASE_{what.upper()}S)", "0") for what, byte in (("feature", 0), ("key", 1), ("type", 0))),
    #
    mutant("grease-of-both-negotiated", "negotiates a grease feature that both sides sent", "R-10", "verifier-link/grease-of-every-kind", CONNECTION, "negotiate(self._hello, peer)", "negotiate(decode_message(Frame(2, 0, self._hello_payload)), peer)",
           Patch(VERSIONS, " and feature not in GREASE_FEATURES", ""), hopeless=True),
    mutant("grease-for-ping", "answers a frame of one grease type as if it were PING", "R-10", "verifier-link/grease-of-every-kind", CONNECTION, "        self.received.messages[frame.type] += 1\n", "        frame = frame._replace(type=6) if frame.type == 0xE7 and len(frame.payload) == 4 else frame\n"),
)  # fmt: skip

"""Mutants (nodes with one injected bug) for TLS and connection setup; see also `_links_open`. An entry lists name, bug,
violated clause, the case that must detect it, and source patches."""

# ruff: noqa: E501 (source fragments are quoted verbatim)
from __future__ import annotations

from conformance.mutants._linking import (
    ACCEPTS,
    CONNECTION,
    DIALS,
    GATE,
    LINK,
    PEERS,
    TLS,
    TRANSPORT,
    VERSIONS,
    also_sends,
    before,
    mutant,
    on_receive,
    on_send,
    refuses,
    unless,
)
from conformance.mutants._links_open import MUTANTS as OF_OPEN_LINKS
from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch, Unchecked

CERTIFICATES = "reference_nodes.trust.certificates"
# Source fragments that the mutants replace or insert.
PEER_ID, CLUSTER = "self._peer_id is not None and peer.node_id != self._peer_id", "peer.cluster != self._hello.cluster"
DIGEST, DEADLINE_PASSED = "ready.negotiated != self._digest()", "now >= self._deadline"
LOSES_TIE_BREAK = "twin.dialer != link.dialer and (self.node_id < peer.node_id) != link.dialer"
SEND_HANDSHAKE = "            self._send_hello()\n            self._send_ready()\n"
SEND_READY = "        self._emit(0, ready)\n"
DIALER_CONTEXT = "protocol == ssl.PROTOCOL_TLS_CLIENT"
NOW = "__import__('datetime').datetime.now(certificate.not_valid_after_utc.tzinfo)"


def _context(code: str) -> Patch:
    """Run ``code`` at the end of the setup of a TLS `context` for a `protocol`."""
    return before("    context.load_cert_chain(identity.", code, TLS)


def _certificate(code: str) -> Patch:
    """Run ``code`` before the peer's `certificate` on a `stream` is checked."""
    return before("    check_node_certificate(certificate)\n", code, TLS)


def _checks_validity(side: str, wrong: str) -> tuple[Patch, ...]:
    """Move the validity check from TLS into the node, where one ``side`` rejects only if ``wrong`` holds."""
    inside = "certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc"
    check = f"now = {NOW}\nif ({wrong}) if {side} else not {inside}: raise WrongNode('not within its time')"
    return _context("context.verify_flags |= 0x200000"), _certificate(check)


def _any_key(condition: str) -> Patch:
    """Accept the peer's key without checking its certificate's profile if ``condition`` holds."""
    return _certificate(
        f"if {condition}: return __import__('hashlib').sha256(certificate.public_key().public_bytes(*FORM)).digest()"
    )


DEFINE_KEY_FORMAT = before(
    "CONNECT_SECONDS = ",
    "from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat\nFORM = Encoding.DER, PublicFormat.SubjectPublicKeyInfo",
    TLS,
)
IS_SERVER, IS_CLIENT = "stream.tls.server_side", "not stream.tls.server_side"
NOT_YET_VALID, EXPIRED = "now < certificate.not_valid_before_utc", "now > certificate.not_valid_after_utc"
P256 = "certificate.public_key().key_size == 256"


def _accepts_unnegotiated(message: str, field: str) -> Patch:
    """Accept this field even if its feature was not negotiated."""
    return before("            if read(message) is not None:", f"if (kind, name) == (m.{message}, {field!r}): continue")


MUTANTS: tuple[Mutant, ...] = (
    # ------------------------------------------------------------ TLS
    mutant("dialer-takes-tls-1-2", "speaks TLS 1.2 when dialing", "T-1", "dials-tls-1-2", _context(f"if {DIALER_CONTEXT}: context.minimum_version = ssl.TLSVersion.TLSv1_2")),
    mutant("dialer-shows-no-certificate", "shows no certificate when dialing", "T-1", "dials-as-a-node", _context(f"if {DIALER_CONTEXT}: return context")),
    mutant("dialer-offers-another-protocol", "offers another protocol when dialing", "T-2", "dials-as-a-node", _context(f"if {DIALER_CONTEXT}: context.set_alpn_protocols(['dsdp'])")),
    mutant("dialer-any-protocol", "continues when dialing though no protocol was chosen", "T-2", "dials-another-protocol", unless("chosen not in alpn", IS_CLIENT, TLS)),
    mutant("acceptor-any-authority", "lets dialers of another authority in", "T-3", "certificate-of-another-cluster",
           _context(f"if not {DIALER_CONTEXT}: context.verify_mode = ssl.CERT_NONE"), before("        node_id, name = await _proved(stream, tell=True)", "return Opened(stream, count, handshake, None, alpn)", TRANSPORT)),
    mutant("dialer-trusts-the-issuers-name", "knows its authority by the name, not by the signature", "T-3", "dials-a-false-authority",
           _context(f"if {DIALER_CONTEXT}: context.verify_mode = ssl.CERT_NONE"),
           before("        found = peer_node_id(stream)\n", "if peer_certificate(stream).issuer != identity.authority.subject: raise WrongNode('another issuer')", TLS)),
    mutant("cluster-id-of-the-last-bytes", "uses the last 16 bytes of the hash as the cluster id", "T-3", "own-certificate", Patch(CERTIFICATES, "(authority)[:16]", "(authority)[16:]"), hopeless=True),
    mutant("tls-no-p-256", "rejects an acceptor with a P-256 key", "T-4", "dials-as-a-node", _certificate(f"if {IS_CLIENT} and {P256}: raise WrongNode('P-256')")),
    mutant("acceptor-any-curve", "admits a dialer with a key of P-384", "T-4", "certificate-of-another-curve", DEFINE_KEY_FORMAT, _any_key(f"{IS_SERVER} and not {P256}")),
    mutant("dialer-any-curve", "accepts an acceptor with a key of P-384", "T-4", "dials-a-certificate-of-another-curve", DEFINE_KEY_FORMAT, _any_key(f"{IS_CLIENT} and not {P256}")),
    mutant("acceptor-any-encoding", "admits a dialer whose key is a compressed point", "T-4", "certificate-compressed", DEFINE_KEY_FORMAT, _any_key(f"{IS_SERVER} and {P256}")),
    mutant("dialer-any-encoding", "accepts an acceptor whose key is a compressed point", "T-4", "dials-a-certificate-compressed", DEFINE_KEY_FORMAT, _any_key(f"{IS_CLIENT} and {P256}")),
    mutant("acceptor-takes-expired", "admits a dialer whose certificate has expired", "T-5", "certificate-expired", *_checks_validity(IS_SERVER, NOT_YET_VALID)),
    mutant("acceptor-takes-tomorrows", "admits a dialer whose certificate is not valid yet", "T-5", "certificate-not-yet-valid", *_checks_validity(IS_SERVER, EXPIRED)),
    mutant("dialer-takes-expired", "accepts an acceptor whose certificate has expired", "T-5", "dials-an-expired-certificate", *_checks_validity(IS_CLIENT, NOT_YET_VALID)),
    mutant("dialer-takes-tomorrows", "accepts an acceptor whose certificate is not valid yet", "T-5", "dials-a-certificate-not-yet-valid", *_checks_validity(IS_CLIENT, EXPIRED)),
    mutant("acceptor-id-from-the-subject", "reads a dialer's node id off the subject of its certificate", "T-6", "names-say-nothing", _certificate(f"if {IS_SERVER}: return bytes.fromhex(list(certificate.subject)[-1].value)")),
    mutant("dialer-id-from-the-subject", "reads an acceptor's node id off the subject of its certificate", "T-6", "dials-other-names", _certificate(f"if {IS_CLIENT}: return bytes.fromhex(list(certificate.subject)[-1].value)")),
    mutant("acceptor-needs-a-host-name", "refuses a dialer that asks for no host name", "T-6", "names-say-nothing", _context(f"if not {DIALER_CONTEXT}: context.sni_callback = lambda _, host, __: None if host else 112")),
    mutant("acceptor-minds-the-host-name", "refuses a dialer that asks for another host than dsdp.internal", "T-6", "names-say-nothing",
           _context(f"if not {DIALER_CONTEXT}: context.sni_callback = lambda _, host, __: None if host in (None, 'dsdp.internal') else 112")),
    mutant("dialer-minds-the-address", "wants the address that it dialed in the acceptor's certificate", "T-6", "dials-as-a-node",
           before("        found = peer_node_id(stream)\n", "if ('IP Address', host) not in stream.tls.getpeercert()['subjectAltName']: raise WrongNode('another host')", TLS)),
    mutant("unfit-key-is-not-told", "disconnects silently on a key that TLS let in", "T-8", "refusal-is-said", Patch(TRANSPORT, "tell=True", "tell=False")),
    mutant("unfit-key-is-told-otherwise", "refuses a key that TLS let in with the wrong error code", "T-8", "refusal-is-said", Patch(TRANSPORT, "ErrorCode.IDENTITY_MISMATCH", "ErrorCode.CLUSTER_MISMATCH")),
    mutant("dialer-linked-by-tls", "treats a connection without HELLO as the link to that node, and closes a real one", "T-8", "dials-a-slow-higher-twin",
           before("        twin = next(", "if any(each.dialer and each.peer is None and each._connection._peer_id == peer.node_id for each in self._open): return TWINS", PEERS)),
    mutant("acceptor-falls-back-to-plain", "speaks plain TCP with a dialer that begins without TLS", "T-9", "plain-tcp",
           before("        visit, met, arrival = ", "from reference_nodes.network.transport import _plain\nif await transport.socket.recv(1, __import__('socket').MSG_PEEK) != b'\\x16': return _plain(transport)", GATE)),
    mutant("dialer-plain-on-loopback", "dials loopback addresses without TLS, unasked", "T-9", "dials-as-a-node",
           before("        stream = await tls.connect(", "opened = await PlainTransport().dial(host, port)\nawait opened.stream.send_all(encode_message(0, Error(code=32, clause='E-7', text='in the clear')))\nreturn opened", TRANSPORT)),
    # ------------------------------------------------------------ the order of the handshake
    mutant("dialer-ready-before-hello", "sends READY before its HELLO", "C-1", "dials-as-a-node", Patch(CONNECTION, SEND_HANDSHAKE, "            self._emit(0, m.Ready(negotiated=self._digest()))\n" + SEND_HANDSHAKE)),
    mutant("acceptor-omits-ready", "continues without READY", "C-1", "last-words", Patch(CONNECTION, SEND_READY, f"        if {DIALS}: self._emit(0, ready)\n"), hopeless=True),
    mutant("speaks-behind-its-error", "still answers PING after the ERROR that ended the connection", "C-1", "last-words", before('        events += self._down(f"this side refused', "self._emit(0, m.Pong(sequence=1))")),
    mutant("speaks-behind-its-goodbye", "sends PING after its GOODBYE", "C-1", "last-words", before("        return self._down(reason, cause)\n\n    # ----", "self._emit(0, m.Ping(sequence=1))")),
    mutant("dialer-says-hello-twice", "sends HELLO twice when dialing", "C-2", "dials-as-a-node", Patch(CONNECTION, SEND_HANDSHAKE, "            self._put(2, 0, self._hello_payload)\n" + SEND_HANDSHAKE)),
    mutant("dialer-says-ready-twice", "answers the acceptor's READY with one more", "C-2", "dials-as-a-node", before("        self._put(*grease_frame(", f"if {DIALS}: self._emit(0, ready)")),
    mutant("dialer-ready-on-a-channel", "sends READY on channel 1", "C-2", "dials-as-a-node", Patch(CONNECTION, SEND_READY, f"        self._emit(int({DIALS}), ready)\n")),
    mutant("hello-again-is-ignored", "ignores HELLO in an open connection", "C-2", "hello-after-ready", on_receive("self.open and kind is m.Hello")),
    mutant("ready-again-is-ignored", "ignores READY in an open connection", "C-2", "hello-after-ready", on_receive("self.open and kind is m.Ready")),
    mutant("acceptor-waits-for-hello", "sends HELLO only when the dialer has, but on its first connection", "C-3", "acceptor-speaks-first",
           Patch(CONNECTION, "        if side is Side.ACCEPTOR:\n", "        if side is Side.ACCEPTOR and link == 1:\n"), before("        self.peer = peer\n", f"if {ACCEPTS} and self.link > 1: self._send_hello()"), hopeless=True),
    mutant("dialer-ready-last", "keeps its READY back until the acceptor has said one", "C-3", "dials-as-a-node",
           Patch(CONNECTION, SEND_HANDSHAKE, "            self._send_hello()\n"), before("        self._put(*grease_frame(", f"if {DIALS}: self._send_ready()")),
    mutant("dialer-greets-what-it-refuses", "answers a HELLO of another cluster with its own, and then refuses it", "C-3", "dials-a-hello-of-another-cluster", before('            text = f"the peer is of cluster', f"if {DIALS}: self._send_hello()")),
    mutant("acceptor-ready-at-hello", "sends READY as soon as it has the dialer's HELLO", "C-3", "ready-last",
           before("        self.peer = peer\n", f"if {ACCEPTS}: self._send_ready()"), Patch(CONNECTION, Unchecked(within="_agree", about="ACCEPTOR"))),
    mutant("acceptor-ready-unchecked", "sends READY before it has compared the dialer's", "C-3", "ready-of-another", before('            text = "the handshake digests', f"if {ACCEPTS}: self._send_ready()")),
    mutant("acceptor-greases-early", "sends grease after its HELLO", "C-4", "waits-for-ready", before("        self.peer = peer\n", f"if {ACCEPTS}: self._put(*grease_frame(self._entropy))"), hopeless=True),
    mutant("dialer-greases-early", "sends grease after its READY, before it has received one", "C-4", "dials-and-waits-for-ready", Patch(CONNECTION, SEND_HANDSHAKE, SEND_HANDSHAKE + "            self._put(*grease_frame(self._entropy))\n")),
    mutant("pings-before-ready", "begins its heartbeats with the peer's HELLO", "C-4", "waits-for-ready",
           Patch(CONNECTION, "            return self._deadline\n", "            return self._heard + self._heartbeat() if self.peer and not self._pings else self._deadline\n"),
           before(f"            if {DEADLINE_PASSED}:", "if self.peer and not self._pings and now >= self._heard + self._heartbeat(): self._pings = 1; self._emit(0, m.Ping(sequence=1))")),
    mutant("dialer-takes-odd-types-early", "ignores unknown odd types once it has sent READY", "C-4", "dials-and-waits-for-ready", on_receive(f"{DIALS} and not self.open and kind is None")),
    mutant("pongs-before-ready", "answers PING between HELLO and READY", "C-4", "traffic-before-ready", on_receive("self.peer and not self.open and kind is m.Ping", "return self._emit(0, m.Pong(sequence=1))")),
    mutant("takes-goodbye-before-ready", "accepts GOODBYE before READY", "C-4", "traffic-before-ready", on_receive("not self.open and kind is m.Goodbye", "return events.extend(self._down('left'))")),
    mutant("ignores-ready-before-hello", "ignores READY before HELLO", "C-4", "ready-before-hello", on_receive("not self.peer and kind is m.Ready")),
    # ------------------------------------------------------------ who is there
    mutant("dialer-any-node-id", "accepts any node id in the HELLO of a peer that it dials", "C-5", "dials-another-node-id", unless(PEER_ID, DIALS)),
    mutant("node-id-by-its-beginning", "compares only the first bytes of a node id", "C-5", "nearly-right", unless(PEER_ID, "peer.node_id[:16] == self._peer_id[:16]")),
    mutant("dialer-any-cluster", "accepts any cluster in the HELLO of a peer that it dials", "C-5", "dials-a-hello-of-another-cluster", unless(CLUSTER, DIALS)),
    mutant("cluster-by-its-beginning", "compares only the first bytes of a cluster id", "C-5", "nearly-right", unless(CLUSTER, "peer.cluster[:8] == self._hello.cluster[:8]")),
    mutant("other-cluster-is-other-identity", "refuses another cluster with IDENTITY_MISMATCH", "C-5", "other-cluster", Patch(CONNECTION, "ErrorCode.CLUSTER_MISMATCH", "ErrorCode.IDENTITY_MISMATCH")),
    mutant("acceptor-waits-for-tls", "keeps connections that never begin with TLS", "C-5", "never-open", before("    stream = CountingStream(transport)\n", "await trio.lowlevel.wait_readable(transport.socket)", GATE)),
    mutant("acceptor-bears-slow-tls", "keeps connections whose TLS handshake has begun and never ends", "C-5", "never-open",
           Patch(GATE, "fail_after(CONNECT_SECONDS):", "fail_after(CONNECT_SECONDS) as limit:"), before("            if begun.startswith(ALIVE):", "limit.deadline += 600", GATE),
           Patch(TRANSPORT, "alpn=PROTOCOLS,", "alpn=PROTOCOLS, timeout=600,")),
    mutant("dialer-bears-slow-tls", "waits for the end of a TLS handshake indefinitely when dialing", "C-5", "dials-and-gets-no-tls", Patch(TRANSPORT, "context=self._clients[alpn],", "context=self._clients[alpn], timeout=600,")),
    mutant("acceptor-waits-for-a-word", "keeps connections that say nothing after TLS", "C-5", "never-open", before("            return self._deadline\n", f"if {ACCEPTS} and not self.received.bytes: self._deadline = self._heard + 600"),
           before("            self._heard = now\n        try:", "self._deadline = min(self._deadline, now + 10)")),
    mutant("acceptor-waits-for-ready", "keeps connections that sent HELLO and no READY", "C-5", "never-open", before("        self.peer = peer\n", f"if {ACCEPTS}: self._deadline += 600")),
    mutant("handshake-time-from-each-byte", "restarts the ten-second timeout on each byte", "C-5", "never-open", before("            self._heard = now\n        try:", "self._deadline = now + 10")),
    mutant("handshake-of-a-minute", "gives a handshake a minute", "C-5", "never-open", Patch(CONNECTION, "now + handshake_seconds", "now + 60")),
    mutant("handshake-ends-without-a-word", "ends a handshake that takes too long without ERROR", "C-5", "never-open", before('                text = f"no {self._them.expected()} within', "return self._down('too long')")),
    mutant("dialer-waits-for-hello", "waits for HELLO indefinitely when dialing", "C-5", "dials-into-silence", before("        self._ping: int | None", f"if {DIALS}: self._deadline += 600")),
    mutant("dialer-waits-for-ready", "waits for READY indefinitely when dialing", "C-5", "dials-and-gets-no-ready", before("        self.peer = peer\n", f"if {DIALS}: self._deadline += 600")),
    # ------------------------------------------------------------ what is negotiated
    mutant("digest-own-hello-first", "hashes its own HELLO first also when dialing", "C-6", "dials-as-a-node", Patch(CONNECTION, "else hellos[::-1]", "else hellos")),
    mutant("digest-of-hello-encoded-anew", "hashes the peer's HELLO as it encodes it, without the unknown keys", "C-6", "features-none", Patch(CONNECTION, "self._peer_payload = frame.payload", "self._peer_payload = encode_payload(message)"), hopeless=True),
    mutant("digest-without-empty-features", "omits the features from the digest where there are none", "C-6", "features-none",
           before("        return hashlib.sha256(", "if not self.features: outcome = cbor.encode({1: self.version})", VERSIONS)),
    mutant("dialer-any-digest", "accepts READY with any digest when dialing", "C-6", "dials-another-ready", unless(DIGEST, DIALS)),
    mutant("digest-by-its-beginning", "compares only the first half of READY's digest", "C-6", "nearly-right", unless(DIGEST, "ready.negotiated[:16] == self._digest()[:16]")),
    mutant("versions-in-any-order", "does not check whether version_min is above version_max", "C-7", "version-range-empty", Patch("dsdproto.wire.checks", "if hello.version_min > hello.version_max:", "if False:")),
    mutant("acceptor-version-of-the-peer", "uses the dialer's highest version as the common one", "C-7", "version-future", Patch(VERSIONS, "Negotiated(version, features,", "Negotiated(peer.version_max, features,")),
    mutant("dialer-version-of-the-peer", "uses the acceptor's highest version as the common one", "C-7", "dials-as-a-node",
           before("        self.peer = peer\n", f"if {DIALS}: self.negotiated = replace(self.negotiated, version=peer.version_max)")),
    mutant("version-one-too-new", "accepts a peer whose lowest version is just above its highest", "C-7", "nearly-right", Patch(VERSIONS, "if version < max(", "if version + 1 < max(")),
    mutant("dialer-any-version", "accepts an acceptor that does not speak its version", "C-7", "dials-a-version-of-the-future", before("        self.negotiated = negotiate(", f"if {DIALS}: peer = replace(peer, version_min=1)")),
    mutant("versions-not-told", "does not report which versions it speaks", "C-7", "version-too-new", before("    return PeerError(ErrorCode.VERSION_UNSUPPORTED", "text = 'no version in common'", VERSIONS)),
    mutant("dialer-greets-any-version", "sends its HELLO before it refuses the acceptor's versions", "C-7", "dials-a-version-of-the-future",
           before("        self.negotiated = negotiate(", f"if {DIALS} and peer.version_min > 1: self._send_hello()")),
    mutant("features-of-the-peer", "treats features as negotiated that only the peer has", "C-8", "features-unknown", Patch(VERSIONS, "for feature in mine.features if", "for feature in peer.features if")),
    mutant("features-in-any-order", "lists the negotiated features in descending order", "C-8", "features-unknown", Patch(VERSIONS, "for feature in mine.features if", "for feature in mine.features[::-1] if"), hopeless=True),
    # ------------------------------------------------------------ roles and features
    mutant("leader-assigns-without-role", "opens a verify channel to a node that offers a target and lacks the role", "C-9", "leader/offer-without-role",
           Patch("dsdproto.roles.leader.links", "return role in self.up.peer.roles", "return True"), unless("role not in hello.roles", "sender_is_me")),
    mutant("leader-attaches-without-role", "opens a draft channel to a node that offers a draft model and lacks the role", "C-9", "leader/offer-without-role",
           Patch("dsdproto.roles.leader._worker_selection", "if Role.DRAFTER not in peer.roles:", "if False:"), unless("role not in hello.roles", "sender_is_me")),
    mutant("client-opens-at-anybody", "opens a session at a node that is no leader", "C-9", "client-link/opens-at-leaders",
           Patch("reference_nodes.running", " and set(roles) <= set(link.peer.roles)", ""), unless("role not in hello.roles", "sender_is_me")),
    mutant("client-hides-its-role", "omits the role client from each HELLO but its first, and opens sessions", "C-9", "client-link/opens-at-leaders",
           Patch(CONNECTION, "greased_hello(hello, entropy)", "greased_hello(replace(hello, roles=()) if link > 1 else hello, entropy)"), hopeless=True),
    mutant("ignores-openings-for-other-roles", "ignores an opening message for a role that it lacks", "C-9", "channel-other-role", on_receive("kind in OPENING and OPENING[kind].answerer not in self._hello.roles")),
    mutant("wrong-role-ends-the-link", "ends the connection for an opening message of the wrong role", "C-9", "channel-undeclared-role", Patch(CONNECTION, '"C-9", text)', '"C-9", text, scope=Scope.CONNECTION)')),
    mutant("drafter-scores-always", "sends `scores` without SCORES", "C-10", "drafter/chains-only", on_send("kind is m.Propose", "message = replace(message, scores=bytes(len(message.tokens)))")),
    mutant("leader-origins-unagreed", "sends `origins` to a client that asked and lacks ORIGINS", "C-10", "leader/origins",
           Patch("dsdproto.roles.leader.opening", " and leader.links[key[0]].has(Feature.ORIGINS)", ""), _accepts_unnegotiated("Block", "origins"), Patch("dsdproto.phases", '("drafters", Feature.ORIGINS), ', "")),
    mutant("leader-drafters-always", "sends `drafters` to a client without ORIGINS", "C-10", "leader/origins",
           on_send("kind is m.Block and kind in self._barred and Feature.ORIGINS not in self.negotiated.features", "message = replace(message, drafters=(m.DrafterEntry(number=1, node_id=bytes(32), model='x'),))")),
    mutant("leader-takes-unagreed-parents", "accepts `parents` in PROPOSE without TREES", "C-10", "leader/drafter-trees-unagreed", on_receive("kind is m.Propose and decode_message(frame).parents and Feature.TREES not in self.negotiated.features")),
    mutant("leader-takes-unagreed-scores", "accepts `scores` without SCORES", "C-10", "leader-link/scores-unagreed", _accepts_unnegotiated("Propose", "scores")),
    mutant("client-takes-unagreed-origins", "accepts `origins` without ORIGINS", "C-10", "client/origins-unagreed", _accepts_unnegotiated("Block", "origins")),
    mutant("client-takes-unagreed-drafters", "accepts `drafters` without ORIGINS", "C-10", "client-link/drafters-unagreed", _accepts_unnegotiated("Block", "drafters")),
    mutant("leader-unasked-wait", "sends WAIT to clients without PROGRESS", "C-17", "leader-link/news-before-the-answer",
           Patch("dsdproto.roles.leader.waiting", " and leader.links[client[0]].has(Feature.PROGRESS)", ""), Patch(CONNECTION, Unchecked(within="_check_kind", about="_negotiated"))),
    mutant("progress-needs-no-feature", "validates PROGRESS as a known type without its feature", "C-17", "news-unagreed", Patch("dsdproto.phases", "    m.Progress: Feature.PROGRESS,\n", "")),
    mutant("wait-needs-no-feature", "validates WAIT as a known type without its feature", "C-17", "news-unagreed", Patch("dsdproto.phases", "    m.Wait: Feature.PROGRESS,\n", "")),
    mutant("reads-unagreed-news", "validates the fields of a message whose feature was not negotiated", "C-17", "news-unagreed-unread", on_receive("kind in (m.Progress, m.Wait)", "decode_message(frame)")),
    mutant("ignores-unagreed-even-types", "ignores an even message whose feature was not negotiated", "C-17", "verifier/follow-without-feature", Patch(CONNECTION, Unchecked("C-17"))),
    # ------------------------------------------------------------ floods, status, leaving
    mutant("floods-at-the-64th", "ends a connection at the 64th frame at once", "C-11", "flood-steady", refuses("kind is m.Ping and self.received.messages[frame.type] == 63", code="FLOODED")),
    mutant("allowance-never-renewed", "never refills its rate limit of 128 frames", "C-11", "flood-steady", Patch(CONNECTION, "REFILL_PER_SECOND = 16", "REFILL_PER_SECOND = 0")),
    mutant("allowance-renewed-slowly", "accepts 64 such frames at once and 4 a second", "C-11", "flood-steady", Patch(CONNECTION, "REFILL_PER_SECOND = 16", "REFILL_PER_SECOND = 4"), Patch(CONNECTION, "ALLOWANCE = 128", "ALLOWANCE = 64")),
    mutant("takes-a-thousand-pings", "answers 1024 PING messages at once", "C-11", "flood-of-a-thousand", Patch(CONNECTION, "ALLOWANCE = 128", "ALLOWANCE = 1024")),
    mutant("floods-of-pings", "counts everything but PING", "C-11", "flood-of-a-thousand", Patch(CONNECTION, "m.Ping():\n                self._charge(now)\n", "m.Ping():\n")),
    mutant("status-only-once", "answers only the first STATUS_REQUEST", "C-12", "status", on_receive("kind is m.StatusRequest and self.received.messages[frame.type] > 1")),
    mutant("status-twice", "answers STATUS_REQUEST twice", "C-12", "status", also_sends("kind is m.Status", "message")),
    mutant("status-one-for-all", "answers requests that come together with one STATUS", "C-12", "status-at-once", Patch(LINK, "            self.send(0, answer)\n\n    def _place", "\n    def _place")),
    mutant("stops-without-goodbye", "closes its connections without GOODBYE when it is stopped", "C-13", "chaos/stopped-in-good-order", before("        self._closing = True\n", "return", PEERS)),
    mutant("stays-behind-its-goodbye", "sends GOODBYE and leaves it to the peer to close", "C-13", "last-words", before("        with trio.move_on_after(FAREWELL):\n", "if self._connection.sent.messages[0x0A]: await self._hung_up.wait()", LINK)),
    mutant("leader-keeps-who-left", "keeps the session of a client that sent GOODBYE", "C-13", "leader-link/ends-with-its-channels", before("                if self.up:\n                    self.up = False", "if 'peer left' in event.reason: self.up = False", LINK)),
    mutant("leader-waits-for-who-left", "keeps waiting for a verifier that sent GOODBYE", "C-13", "leader/verifier-leaves", before("                if self.up:\n                    self.up = False", "if 'peer left' in event.reason and 4 in self.peer.roles: self.up = False", LINK)),
    mutant("client-waits-for-who-left", "keeps waiting for a leader that sent GOODBYE", "C-13", "client/resume-after-goodbye", before("                if self.up:\n                    self.up = False", "if 'peer left' in event.reason: self.up = False", LINK)),
    mutant("goodbye-of-one-reason", "stays after GOODBYE with a reason that it does not know", "C-13", "goodbye", on_receive("kind is m.Goodbye and decode_message(frame).reason")),
    # ------------------------------------------------------------ twins
    mutant("twins-keeps-its-own", "keeps the duplicate connection that it dialed, though its node id is higher", "C-14", "dials-a-lower-twin", Patch(PEERS, LOSES_TIE_BREAK, "twin.dialer and not link.dialer")),
    mutant("twins-keeps-the-peers", "keeps the duplicate connection that the peer dialed, though its own node id is lower", "C-14", "dials-a-twin", Patch(PEERS, LOSES_TIE_BREAK, "link.dialer and not twin.dialer")),
    mutant("twins-late-dialed-stays", "keeps the duplicate connection that it dialed whenever that comes up last", "C-14", "dials-a-slow-lower-twin", unless(LOSES_TIE_BREAK, "link.dialer", PEERS)),
    mutant("twins-late-dialed-goes", "closes the duplicate connection that it dialed whenever that comes up last", "C-14", "dials-a-slow-higher-twin", Patch(PEERS, LOSES_TIE_BREAK, f"{LOSES_TIE_BREAK} or link.dialer and not twin.dialer")),
    mutant("twins-keeps-the-older", "keeps the older of two duplicate connections that the peer dialed", "C-14", "twins", Patch(PEERS, LOSES_TIE_BREAK, f"{LOSES_TIE_BREAK} or twin.dialer == link.dialer")),
    mutant("twins-newer-by-tcp", "orders duplicate connections by when they were connected", "C-14", "twins-by-ready", Patch(PEERS, LOSES_TIE_BREAK, f"{LOSES_TIE_BREAK} or twin.dialer == link.dialer and twin.number > link.number")),
    mutant("twins-of-any-instance", "treats another process under the same key as a duplicate connection", "C-14", "not-twins", Patch(PEERS, "== (other.peer.node_id, other.peer.instance)", "== (other.peer.node_id, one.peer.instance)")),
    mutant("twins-of-any-key", "treats another node of the same instance as a duplicate connection", "C-14", "twins-by-ready", Patch(PEERS, "== (other.peer.node_id, other.peer.instance)", "== (one.peer.node_id, other.peer.instance)")),
    mutant("older-twin-without-goodbye", "closes the older duplicate connection without GOODBYE", "C-14", "twins", Patch(PEERS, "twin.close(TWINS)", "twin._after(twin._connection._down(TWINS))")),
    mutant("newer-twin-without-goodbye", "closes the newer duplicate connection without GOODBYE", "C-14", "dials-a-twin", Patch(LINK, "self.close(refusal)", "self._after(self._connection._down(refusal))")),
    mutant("dials-its-twin-again", "dials again when the duplicate connection that it dialed is closed", "C-14", "dials-no-twin-again", Patch(PEERS, Unchecked(within="_keep", about="_has"))),
    *OF_OPEN_LINKS,
)  # fmt: skip

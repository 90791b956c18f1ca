package node

import (
	"bytes"
	"crypto/sha256"
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// leader holds the sessions that this node leads (section 15).
type leader struct {
	node     *Node
	sessions map[string]*session
	secret   []byte // makes a client's default cache domain unguessable (V-20)
}

// session is the leader's state for one session. The code for its verifier, drafters and voters is
// in verifying.go, drafters.go and quorum.go.
type session struct {
	node     *Node
	id       []byte
	contract *wire.Contract
	client   *port // nil if the client left or the session was taken over
	origins  bool
	domain   []byte
	// followers is the client's limit (ROLE-1). This leader uses none, but its successor may.
	followers *uint64
	begun     time.Time
	opened    bool // OPENED was sent, or the session was taken over
	over      bool

	model   string // the session's target model (L-5); empty until chosen
	profile []byte
	text    string

	verified *protocol.Prefix
	finish   *uint64 // finish reason, once the verified prefix ends the stream
	trie     *protocol.Trie
	rounds   uint64
	asked    uint64  // draft nodes sent in VERIFY
	cached   *uint64 // prompt positions that the verifier had cached (V-26)

	undelivered []said // verified, but not sent to the client yet
	delivered   uint64

	verifying
	drafters
	quorum *quorum // nil under solo
}

// said is a verified token and its drafter's number; 0 if the target produced it.
type said struct {
	token  uint32
	origin byte
}

var noProfile = make([]byte, 32)

// Bounds of a session's trie (TRIE-5).
const (
	maxTrieNodes = 512
	maxTrieAhead = 64
	maxParked    = 16
)

func (l *leader) linked() {
	for _, s := range l.sessions {
		s.link()
	}
}

// link recruits the voters, verifier and drafters that the session still needs.
func (s *session) link() {
	if s.quorum != nil {
		s.quorum.enlist()
	}
	if s.quorum == nil || s.quorum.founds() || s.quorum.adopted {
		s.assign()
		s.attach()
	}
}

// open accepts or refuses a session (S-1, S-4, K-1, L-2, L-3).
func (l *leader) open(p *port, m *wire.Open) *wire.Refusal {
	c := &m.Contract
	if l.sessions[string(m.Session)] != nil {
		return wire.Refuse(wire.SessionExists, "S-1", "session %x is running", m.Session)
	}
	if refusal := checkMethod(c); refusal != nil {
		return refusal
	}
	if c.CommitProfile != wire.ProfileSolo && c.CommitProfile != wire.ProfileQuorum {
		return wire.Refuse(wire.CommitProfileUnsupported, "K-1", "commit profile %d", c.CommitProfile)
	}
	if len(l.sessions) >= maxSessions {
		return busy("L-2")
	}
	s := l.session(m.Session, c, protocol.ContractPrefix(c, nil))
	s.client, s.max, s.followers = p, m.MaxDrafters, m.Followers
	s.origins = m.Origins == 1 && p.peer.features.Has(wire.FeatureOrigins)
	if s.domain = m.Domain; s.domain == nil {
		digest := sha256.Sum256(append(append([]byte{}, p.peer.hello.NodeID...), l.secret...))
		s.domain = digest[:]
	}
	if refusal := s.checkVerifiers(); refusal != nil {
		return refusal
	}
	if c.CommitProfile == wire.ProfileQuorum {
		group, refusal := l.node.group()
		if refusal != nil {
			return refusal
		}
		offer := s.best().offer
		s.name(offer.Name, offer.Profile, wire.Or(offer.ProfileText, ""))
		s.quorum = newQuorum(s, group, 0)
	}
	l.sessions[string(m.Session)] = s
	p.take = s.close
	p.lost = s.clientLost
	s.link()
	return nil
}

func (l *leader) session(id []byte, c *wire.Contract, verified *protocol.Prefix) *session {
	s := &session{node: l.node, id: id, contract: c, begun: time.Now(), verified: verified, delivered: verified.Position()}
	s.failed, s.left = map[*link]bool{}, map[*link]bool{}
	s.plant()
	return s
}

// plant creates an empty trie rooted at the verified prefix.
func (s *session) plant() {
	s.trie = protocol.NewTrie(s.verified.Position(), s.verified.Digest())
	s.trie.MaxNodes, s.trie.MaxAhead, s.trie.MaxParked = maxTrieNodes, maxTrieAhead, maxParked
}

// name binds the session to a target (L-5, Q-45).
func (s *session) name(model string, profile []byte, text string) {
	if profile == nil {
		profile = noProfile
	}
	s.model, s.profile, s.text = model, profile, text
}

// ready is called when the verifier or the voters have accepted the session. OPENED waits for both.
func (s *session) ready() {
	if s.over || s.assigned == nil || s.quorum != nil && !s.quorum.adopted {
		return
	}
	if !s.opened {
		s.opened = true
		opened := &wire.Opened{Position: s.verified.Position(), Model: s.model, Profile: s.profile, ProfileText: s.text}
		if s.quorum != nil {
			opened.Group, opened.View = s.quorum.group, &s.quorum.view
		}
		if s.client != nil {
			s.client.send(opened)
		}
	}
	s.round()
}

// say commits the tokens of a verdict (K-2, Q-32). Under the solo profile, holding them in this
// process's memory already counts as committed.
func (s *session) say(tokens wire.Tokens, sources []string) {
	for i, token := range tokens {
		one := said{token: token}
		if i < len(sources) {
			one.origin = s.numberOf(sources[i])
		}
		s.undelivered = append(s.undelivered, one)
	}
	if s.quorum != nil {
		s.quorum.propose(s.finish)
		return
	}
	s.deliver(s.verified.Position())
	if s.finish != nil {
		s.end(*s.finish)
	}
}

// deliver sends the client all tokens before a position (S-8, S-18).
func (s *session) deliver(end uint64) {
	for s.delivered < end && len(s.undelivered) > 0 {
		block := &wire.Block{Position: s.delivered}
		if s.origins {
			block.Origins = []byte{}
		}
		for s.delivered < end && len(s.undelivered) > 0 && len(block.Tokens) < maxBlock {
			one := s.undelivered[0]
			s.undelivered = s.undelivered[1:]
			block.Tokens = append(block.Tokens, one.token)
			if s.origins {
				block.Origins = append(block.Origins, one.origin)
			}
			s.delivered++
		}
		if s.origins {
			block.Drafters = s.introduce(block.Origins)
		}
		if s.client != nil {
			s.client.send(block)
		}
	}
}

// end tells the client that the stream is complete, and releases the other roles (S-10, S-19,
// L-13).
func (s *session) end(finish uint64) {
	s.trie.End()
	counts := s.trie.Total()
	digest := s.verified.At(s.delivered)
	if s.client != nil {
		s.client.send(&wire.End{Finish: finish, Position: s.delivered, Digest: digest[:], Stats: &wire.Stats{
			Rounds: s.rounds, Drafted: counts.Drafted, Verified: s.asked, Accepted: counts.Accepted, Waste: counts.Waste[:],
			Cached: s.cached}})
	}
	s.release()
}

// close answers CLOSE (S-15, Q-38).
func (s *session) close(wire.Message) *wire.Refusal {
	switch {
	case s.over:
	case s.quorum != nil && s.opened:
		s.quorum.close()
	default:
		if s.quorum != nil {
			s.quorum.dismiss(wire.DismissSessionEnded)
		}
		s.end(wire.FinishClosed)
	}
	return nil
}

// clientLost ends a solo session; a quorum session continues (L-14).
func (s *session) clientLost(*wire.Refusal) {
	s.client = nil
	if s.quorum == nil || !s.opened {
		if s.quorum != nil {
			s.quorum.dismiss(wire.DismissSessionEnded)
		}
		s.release()
	}
}

// fail ends a session with ERROR, so that it cannot be mistaken for a complete stream (E-4).
func (s *session) fail(refusal *wire.Refusal) {
	if s.over {
		return
	}
	client := s.client
	s.release()
	if client != nil {
		client.refuse(refusal)
	}
}

// release releases the verifier and drafters, and deletes the session (L-13).
func (s *session) release() {
	if s.over {
		return
	}
	s.over = true
	s.client = nil
	s.patience.stop()
	s.limit.stop()
	s.pause.stop()
	if s.verifier != nil {
		s.verifier.send(&wire.Release{})
	}
	for _, d := range s.seats {
		d.port.send(&wire.Detach{Reason: wire.DetachSessionEnded})
	}
	if s.quorum != nil {
		s.quorum.timer.stop()
	}
	delete(s.node.leader.sessions, string(s.id))
}

// takeOver becomes the leader of a session stored by this node's voter.
func (l *leader) takeOver(ledger *protocol.Ledger, view uint64) {
	if l.sessions[string(ledger.Session)] != nil || len(l.sessions) >= maxSessions {
		return
	}
	known := protocol.NewPrefix(ledger.Log.At(0), ledger.Log.From(0)[:ledger.Committed]...)
	s := l.session(ledger.Session, &ledger.Contract, known)
	s.opened, s.max, s.followers = true, ledger.Drafters, ledger.Followers
	s.name(ledger.Model, ledger.Profile, ledger.Text)
	best := s.best()
	if best == nil && ledger.Contract.Profile == nil {
		// The numeric profile may change if the contract names none. The model may not.
		s.profile = noProfile
		best = s.best()
	}
	if best != nil {
		s.name(best.offer.Name, best.offer.Profile, wire.Or(best.offer.ProfileText, ""))
	} else if ledger.Finish == nil {
		return
	} else {
		s.name(ledger.Model, ledger.Profile, ledger.Text)
	}
	s.quorum = newQuorum(s, ledger.Group, view)
	l.sessions[string(ledger.Session)] = s
	s.link()
}

// group chooses the voters of a new session.
func (n *Node) group() ([]byte, *wire.Refusal) {
	if n.voter == nil {
		return nil, wire.Refuse(wire.QuorumUnavailable, "Q-3", "this node has no voter")
	}
	members := [][]byte{n.Identity.NodeID}
	add := func(id []byte) {
		for _, member := range members {
			if bytes.Equal(member, id) {
				return
			}
		}
		if len(members) < n.GroupSize {
			members = append(members, id)
		}
	}
	for _, leads := range []bool{true, false} {
		for _, b := range n.neighbours(wire.RoleVoter) {
			if plays(b.hello, wire.RoleLeader) == leads {
				add(b.hello.NodeID)
			}
		}
	}
	connected := len(members)
	for _, leads := range []bool{true, false} {
		for _, k := range n.met {
			if k.leads == leads {
				add(k.id)
			}
		}
	}
	if len(members) < n.GroupSize || connected < protocol.Majority(n.GroupSize) {
		return nil, wire.Refuse(wire.QuorumUnavailable, "Q-4", "%d voters are known, %d of them connected; a group has %d",
			len(members), connected, n.GroupSize)
	}
	return bytes.Join(members, nil), nil
}

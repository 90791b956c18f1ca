package node

import (
	"math"
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// Outcome is a session's result. The stream is complete only if Finish is set (E-4).
type Outcome struct {
	Session []byte
	Tokens  wire.Tokens
	Finish  *uint64
	Error   *string
}

// client runs the sessions of Generate.
type client struct {
	node     *Node
	sessions []*streaming
	waiting  func()
}

// Timeouts for a client that has lost its leader.
const (
	resumePause    = 100 * time.Millisecond
	resumeSilence  = 5 * time.Second
	resumePatience = 60 * time.Second
)

// streaming is the client's state for one session.
type streaming struct {
	client  *client
	outcome Outcome
	held    *protocol.Held
	port    *port
	group   [][]byte
	next    int // index of the group member to try next
	resumed bool
	asking  bool // RESUME was sent and OPENED has not arrived
	over    bool
	since   time.Time // start of the interruption
	silence *timer
	refusal *wire.Refusal // why the last channel closed
	changed chan struct{}
}

func (c *client) opening(r *Request) *wire.Open {
	return &wire.Open{Session: random(16), Contract: *c.contract(r), MaxDrafters: wire.Or(r.MaxDrafters, 8), Origins: r.Origins}
}

func (c *client) open(b *neighbour, request *Request) *streaming {
	m := c.opening(request)
	s := &streaming{client: c, outcome: Outcome{Session: m.Session, Tokens: wire.Tokens{}}, changed: make(chan struct{}, 1)}
	c.sessions = append(c.sessions, s)
	s.held = protocol.NewHeld(&m.Contract)
	s.port = b.open(m, s.take, s.lost)
	if s.port == nil {
		s.fail(wire.ContextTooLong.String())
	}
	return s
}

// notify wakes Generate.
func (s *streaming) notify() {
	select {
	case s.changed <- struct{}{}:
	default:
	}
}

func plays(hello *wire.Hello, role wire.Role) bool {
	for _, number := range hello.Roles {
		if number == uint64(role) {
			return true
		}
	}
	return false
}

func (c *client) contract(r *Request) *wire.Contract {
	target := c.node.target
	return &wire.Contract{Prompt: r.Prompt, MaxTokens: or(r.MaxTokens, math.MaxUint32), StopTokens: r.StopTokens,
		CommitProfile:  wire.Or(r.CommitProfile, wire.ProfileSolo),
		Sampling:       wire.Sampling{Temperature: r.Temperature, TopK: r.TopK, TopP: wire.Or(r.TopP, 1<<16), Seed: r.Seed},
		VocabularySize: target.vocabulary.Size, VocabularyDigest: target.vocabulary.Digest, Model: target.Name()}
}

func (s *streaming) take(message wire.Message) *wire.Refusal {
	s.listen()
	switch m := message.(type) {
	case *wire.Opened:
		if refusal := s.held.Opened(m); refusal != nil {
			return refusal
		}
		s.group, s.since = wire.Members(m.Group), time.Time{}
		s.asking = false
		s.next = int(wire.Or(m.View, 0)) + 1
	case *wire.Block:
		if refusal := s.held.Block(m); refusal != nil {
			return refusal
		}
		s.outcome.Tokens = s.held.Tokens
		s.notify()
	case *wire.End:
		if refusal := s.held.End(m); refusal != nil {
			return refusal
		}
		s.outcome.Finish = s.held.Finish
		s.done()
	}
	return nil
}

// lost fails the session, or resumes it if there is a voter group to try.
func (s *streaming) lost(why *wire.Refusal) {
	reason := "CONNECTION_LOST"
	if why != nil {
		reason = why.Code.String()
	}
	if s.over {
		return
	}
	s.refusal = why
	if s.since.IsZero() {
		s.since = time.Now()
	}
	if len(s.group) == 0 || s.asking && why != nil && why.Code == wire.PrefixUnknown || time.Since(s.since) > resumePatience {
		s.fail(reason)
		return
	}
	s.client.node.after(resumePause, s.resume)
}

// resume sends RESUME to the next connected member of the group.
func (s *streaming) resume() {
	n := s.client.node
	for range s.group {
		member := s.group[s.next%len(s.group)]
		s.next++
		b := n.neighbour(member, wire.RoleVoter)
		if b == nil || b.link == nil {
			continue
		}
		s.resumed, s.asking = true, true
		digest := s.held.Digest
		m := &wire.Resume{Session: s.outcome.Session, Position: s.held.Position, Digest: digest[:]}
		if s.port = b.open(m, s.take, s.lost); s.port != nil {
			s.listen()
			return
		}
	}
	s.lost(nil)
}

// listen restarts the timer that abandons a resumed channel if it stays silent.
func (s *streaming) listen() {
	s.silence.stop()
	if !s.resumed {
		return
	}
	s.silence = s.client.node.after(resumeSilence, func() {
		if !s.over && len(s.group) > 0 {
			s.port.refuse(wire.Refuse(wire.ComputeFailed, "Q-53", "nothing came for %s", resumeSilence))
		}
	})
}

func (s *streaming) fail(reason string) {
	s.outcome.Error = &reason
	s.done()
}

func (s *streaming) done() {
	s.over = true
	s.notify()
	s.silence.stop()
	if s.client.waiting != nil {
		s.client.waiting()
	}
}

// finish passes the outcomes to tell once no session is open, or when the timeout (patience)
// expires.
func (c *client) finish(patience time.Duration, tell func([]Outcome)) {
	told := false
	report := func() {
		if told {
			return
		}
		told = true
		outcomes := []Outcome{}
		for _, s := range c.sessions {
			outcomes = append(outcomes, s.outcome)
		}
		tell(outcomes)
	}
	c.waiting = func() {
		for _, s := range c.sessions {
			if !s.over {
				return
			}
		}
		report()
	}
	if patience == 0 {
		report()
		return
	}
	c.node.after(patience, report)
	c.waiting()
}

// Package node runs a DSDP node: its TLS links and its roles. One goroutine, the event loop, owns
// all state. Readers, writers, timers and the store pass it functions to run.
package node

import (
	"crypto/rand"
	"encoding/binary"
	"net"
	"sync"
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// Config configures a node. Zero values select the defaults.
type Config struct {
	Roles       []wire.Role
	Identity    *Identity
	Listen      bool     // on a free port of 127.0.0.1
	Peers       []string // addresses to dial, and to dial again when a link is lost
	Target      string   // TM-1 model that a verifier serves and a client requests
	Draft       string   // TM-1 model of a drafter
	MaxContext  uint64
	MaxNodes    uint64
	HeartbeatMs uint64
	GroupSize   int
	Store       string // a voter's data directory; if empty, ledgers stay in memory
	Session     Request
}

// Node is a running node.
type Node struct {
	Config
	hello    wire.Hello
	target   *sampling.Model
	draft    *sampling.Model
	events   chan func()
	next     []func()
	stopped  chan struct{}
	end      sync.Once
	listener net.Listener
	links    []*link // open links, oldest first
	met      []known // previously connected voters
	leader   *leader
	voter    *voter
	client   *client
	drafting int // number of sessions as drafter
	judging  int // number of sessions as verifier
}

// maxSessions bounds the sessions of a leader, drafter or verifier (L-2, D-2, V-9).
const maxSessions = 256

func or[T comparable](value, otherwise T) T {
	var zero T
	if value == zero {
		return otherwise
	}
	return value
}

// Start runs a node until Stop.
func Start(c Config) (*Node, error) {
	n := &Node{Config: c, events: make(chan func()), stopped: make(chan struct{})}
	n.Target = or(c.Target, "tm-1:v=4096,s=7")
	n.Draft = or(c.Draft, "tm-1:v=4096,s=7,a=52429,d=1")
	n.MaxContext, n.MaxNodes = or(c.MaxContext, 16384), or(c.MaxNodes, 64)
	n.HeartbeatMs, n.GroupSize = or(c.HeartbeatMs, 3000), or(c.GroupSize, 3)
	var err error
	if n.target, err = sampling.ParseModel(n.Target); err != nil {
		return nil, err
	}
	if n.draft, err = sampling.ParseModel(n.Draft); err != nil {
		return nil, err
	}
	n.greet()
	n.leader = &leader{node: n, sessions: map[string]*session{}, secret: random(32)}
	n.client = &client{node: n}
	if n.has(wire.RoleVoter) {
		if n.voter, err = newVoter(n); err != nil {
			return nil, err
		}
	}
	if c.Listen {
		if n.listener, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
			return nil, err
		}
		go n.accept()
	}
	for _, address := range c.Peers {
		go n.dial(address)
	}
	go n.loop()
	return n, nil
}

// greet builds the HELLO that every link uses.
func (n *Node) greet() {
	n.hello = wire.Hello{VersionMin: protocol.Version, VersionMax: protocol.Version,
		NodeID: n.Identity.NodeID, Instance: random(8), Cluster: n.Identity.Cluster,
		Limits: wire.Limits{MaxPayload: wire.MaxPayload, MaxChannels: 4 * maxSessions, HeartbeatMs: n.HeartbeatMs},
		Models: []wire.ModelOffer{}, Agent: "dsdp-example-go/1"}
	for role := wire.RoleClient; role <= wire.RoleVoter; role++ {
		if n.has(role) {
			n.hello.Roles = append(n.hello.Roles, uint64(role))
		}
	}
	offer := func(role wire.Role, model *sampling.Model) {
		if !n.has(role) {
			return
		}
		o := wire.ModelOffer{Role: uint64(role), Name: model.Name(), MaxContext: n.MaxContext,
			VocabularySize: model.Vocabulary, VocabularyDigest: model.VocabularyDigest()}
		if role == wire.RoleVerifier {
			o.Profile, o.ProfileText = model.Profile(), wire.Some(model.ProfileText())
		}
		n.hello.Models = append(n.hello.Models, o)
	}
	offer(wire.RoleDrafter, n.draft)
	offer(wire.RoleVerifier, n.target)
}

func (n *Node) has(role wire.Role) bool {
	for _, r := range n.Roles {
		if r == role {
			return true
		}
	}
	return false
}

func random(bytes int) []byte {
	data := make([]byte, bytes)
	if _, err := rand.Read(data); err != nil {
		panic(err)
	}
	return data
}

// draw returns a random number below a bound.
func draw(below int) int {
	return int(binary.BigEndian.Uint32(random(4)) % uint32(below))
}

// Address returns the listening address, or "" if the node does not listen.
func (n *Node) Address() string {
	if n.listener == nil {
		return ""
	}
	return n.listener.Addr().String()
}

func (n *Node) loop() {
	for {
		for len(n.next) > 0 {
			event := n.next[0]
			n.next = n.next[1:]
			event()
		}
		select {
		case event := <-n.events:
			event()
		case <-n.stopped:
			return
		}
	}
}

// do runs a function on the event loop. Call it only from other goroutines.
func (n *Node) do(event func()) {
	select {
	case n.events <- event:
	case <-n.stopped:
	}
}

// soon runs a function after the current event. Call it only from the event loop.
func (n *Node) soon(event func()) {
	n.next = append(n.next, event)
}

// timer runs a function later, unless it is stopped first.
type timer struct{ stopped bool }

func (t *timer) stop() {
	if t != nil {
		t.stopped = true
	}
}

func (n *Node) after(wait time.Duration, event func()) *timer {
	t := &timer{}
	time.AfterFunc(wait, func() {
		n.do(func() {
			if !t.stopped {
				event()
			}
		})
	})
	return t
}

// Stop shuts the node down gracefully. It waits up to patience for the client's open sessions, and
// returns their outcomes.
func (n *Node) Stop(patience time.Duration) []Outcome {
	done := make(chan []Outcome, 1)
	n.do(func() { n.client.finish(patience, func(outcomes []Outcome) { done <- outcomes }) })
	var outcomes []Outcome
	select {
	case outcomes = <-done:
	case <-n.stopped:
	}
	if n.listener != nil {
		n.listener.Close()
	}
	left := make(chan struct{})
	n.do(func() {
		for _, l := range append([]*link(nil), n.links...) {
			l.leave()
		}
		close(left)
	})
	select {
	case <-left:
	case <-n.stopped:
	}
	n.end.Do(func() { close(n.stopped) })
	if n.voter != nil {
		n.voter.store.close()
	}
	return outcomes
}

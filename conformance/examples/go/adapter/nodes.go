package adapter

import (
	"fmt"
	"time"

	"example.org/dsdp/node"
	"example.org/dsdp/wire"
)

// nodes holds the running nodes that "start" requests created.
type nodes struct {
	running map[string]*node.Node
	count   int
}

func newNodes() *nodes {
	return &nodes{running: map[string]*node.Node{}}
}

type startRequest struct {
	Roles    []string
	Listen   bool
	Peers    []string
	Identity struct{ Certificate, Key, Authority string }
	Config   struct {
		Target, Draft                     string
		MaxContext, MaxNodes, HeartbeatMs uint64
		GroupSize                         int
		Store                             string
		Session                           node.Request
	}
}

type startAnswer struct {
	Node    string
	Address *string
	NodeID  []byte
}

func (n *nodes) start(r *startRequest) (any, error) {
	identity, err := node.ReadIdentity([]byte(r.Identity.Certificate), []byte(r.Identity.Key), []byte(r.Identity.Authority))
	if err != nil {
		return nil, err
	}
	c := node.Config{Identity: identity, Listen: r.Listen, Peers: append([]string{}, r.Peers...), Target: r.Config.Target, Draft: r.Config.Draft,
		MaxContext: r.Config.MaxContext, MaxNodes: r.Config.MaxNodes, HeartbeatMs: r.Config.HeartbeatMs,
		GroupSize: r.Config.GroupSize, Store: r.Config.Store, Session: r.Config.Session}
	for _, name := range r.Roles {
		c.Roles = append(c.Roles, map[string]wire.Role{"client": wire.RoleClient, "leader": wire.RoleLeader,
			"drafter": wire.RoleDrafter, "verifier": wire.RoleVerifier, "voter": wire.RoleVoter}[name])
	}
	started, err := node.Start(c)
	if err != nil {
		return nil, err
	}
	n.count++
	answer := startAnswer{Node: fmt.Sprintf("node-%d", n.count), NodeID: identity.NodeID}
	if address := started.Address(); address != "" {
		answer.Address = &address
	}
	n.running[answer.Node] = started
	return answer, nil
}

func (n *nodes) stop(r *struct {
	Node   string
	WaitMs int
}) (any, error) {
	running := n.running[r.Node]
	if running == nil {
		return nil, fmt.Errorf("no node %q", r.Node)
	}
	delete(n.running, r.Node)
	return struct{ Sessions []node.Outcome }{running.Stop(time.Duration(r.WaitMs) * time.Millisecond)}, nil
}

func (n *nodes) reset() {
	for name, running := range n.running {
		running.Stop(0)
		delete(n.running, name)
	}
}

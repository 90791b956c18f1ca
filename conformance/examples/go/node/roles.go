package node

import (
	"bytes"
	"time"

	"example.org/dsdp/wire"
)

// known is a previously connected voter.
type known struct {
	id    []byte
	leads bool
}

// linked is called for each link that comes up.
func (n *Node) linked(l *link) {
	l.enforceRevocations()
	if l.over || n.twin(l) {
		return
	}
	n.dialSucceeded(l.target)
	n.renewalAsked = time.Time{} // This peer may hold the CA, so a renewal that is due need not wait.
	if l.Features.Has(wire.FeaturePlacement) {
		l.send(0, &wire.PeerReport{}) // PL-1
	}
	n.links = append(n.links, l)
	n.leader.linked()
	n.onLink(l.neighbour())
}

// twin closes one of two duplicate links between the same nodes (C-14). It reports whether the
// older link was kept.
func (n *Node) twin(l *link) bool {
	for _, other := range n.links {
		hello := other.PeerHello()
		if !bytes.Equal(hello.NodeID, l.Peer) || !bytes.Equal(hello.Instance, l.PeerHello().Instance) {
			continue
		}
		lower := bytes.Compare(l.Own, l.Peer) < 0
		if l.Dialer != other.Dialer && l.Dialer != lower {
			l.leave()
			return true
		}
		other.leave()
		break
	}
	return false
}

func (n *Node) unlinked(l *link) {
	for i, other := range n.links {
		if other == l {
			n.links = append(append([]*link(nil), n.links[:i]...), n.links[i+1:]...)
			n.remember(l.PeerHello())
			return
		}
	}
}

// remember records a disconnected voter, most recent first.
func (n *Node) remember(hello *wire.Hello) {
	k := known{id: hello.NodeID}
	votes := false
	for _, role := range hello.Roles {
		votes = votes || role == uint64(wire.RoleVoter)
		k.leads = k.leads || role == uint64(wire.RoleLeader)
	}
	kept := []known{k}
	for _, other := range n.met {
		if !bytes.Equal(other.id, k.id) && len(kept) < 64 {
			kept = append(kept, other)
		}
	}
	if !votes {
		kept = kept[1:]
	}
	n.met = kept
}

// engage dispatches a new channel to the role that handles it.
func (n *Node) engage(p *port, opening wire.Message) *wire.Refusal {
	switch m := opening.(type) {
	case *wire.Open:
		return n.leader.open(p, m)
	case *wire.Resume:
		return n.voter.resume(p, m)
	case *wire.Attach:
		return n.attach(p, m)
	case *wire.Assign:
		return n.assign(p, m)
	case *wire.Enlist:
		return n.voter.enlist(p, m)
	}
	return nil
}

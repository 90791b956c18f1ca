package node

import (
	"bytes"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// neighbour is a node that this node's roles talk to: a peer, or the node itself.
type neighbour struct {
	node     *Node
	link     *link // nil: the node itself
	hello    *wire.Hello
	features protocol.Features
}

func (l *link) neighbour() *neighbour {
	return &neighbour{node: l.node, link: l, hello: l.PeerHello(), features: l.Features}
}

// neighbours returns the nodes that have a role, starting with this node.
func (n *Node) neighbours(role wire.Role) []*neighbour {
	var found []*neighbour
	if n.has(role) {
		found = append(found, &neighbour{node: n, hello: &n.hello, features: protocol.Implemented})
	}
	for _, l := range n.links {
		for _, number := range l.PeerHello().Roles {
			if number == uint64(role) {
				found = append(found, l.neighbour())
			}
		}
	}
	return found
}

// neighbour returns the node with the given id, or nil if it is not connected.
func (n *Node) neighbour(id []byte, role wire.Role) *neighbour {
	var found *neighbour
	for _, b := range n.neighbours(role) {
		if bytes.Equal(b.hello.NodeID, id) {
			found = b
		}
	}
	return found
}

// leaves reports whether the node's verifier has announced that it is draining (C-15).
func (b *neighbour) leaves() bool {
	return b.link != nil && b.link.leaving
}

// full reports whether this node has as many channels open as the peer allows (CH-5).
func (b *neighbour) full() bool {
	if b.link == nil {
		return false
	}
	mine := uint64(0)
	for _, channel := range b.link.Channels {
		if channel.Mine {
			mine++
		}
	}
	return mine >= b.hello.Limits.MaxChannels
}

// port is one end of a channel. Channels within a node pass messages without framing.
type port struct {
	node    *Node
	peer    *neighbour
	link    *link
	channel *protocol.Channel
	other   *port
	closed  bool
	// take handles a message. Returning a refusal closes the channel.
	take func(wire.Message) *wire.Refusal
	// lost is called once if the channel ends without a normal closing message. why is nil if the link
	// was lost.
	lost func(why *wire.Refusal)
}

// open opens a channel. It returns nil if that would exceed the peer's frame size or channel limit
// (L-11, CH-5).
func (b *neighbour) open(opening wire.Message, take func(wire.Message) *wire.Refusal, lost func(*wire.Refusal)) *port {
	p := &port{node: b.node, peer: b, link: b.link, take: take, lost: lost}
	if b.link == nil {
		p.other = &port{node: b.node, peer: &neighbour{node: b.node, hello: b.hello, features: b.features}, other: p}
		b.node.soon(func() {
			if refusal := b.node.engage(p.other, opening); refusal != nil {
				p.other.refuse(refusal)
			}
		})
		return p
	}
	frame := wire.Encode(b.link.NextChannel(), opening)
	if uint64(len(frame.Payload)) > b.hello.Limits.MaxPayload || b.full() || b.link.over {
		return nil
	}
	p.channel = b.link.write(frame, opening)
	p.channel.Seat = p
	return p
}

// send sends a message. If it exceeds the peer's frame size limit, send closes the channel instead
// (F-2).
func (p *port) send(message wire.Message) {
	if p.closed {
		return
	}
	closing := closes(message)
	if p.other != nil {
		other := p.other
		p.node.soon(func() { other.receive(message) })
		p.closed = closing
		return
	}
	frame := wire.Encode(p.channel.Number, message)
	if uint64(len(frame.Payload)) > p.peer.hello.Limits.MaxPayload {
		name := wire.InfoOf(message).Name
		p.refuse(wire.Refuse(wire.ContextTooLong, "F-2", "%s of %d bytes is more than the peer takes", name, len(frame.Payload)))
		return
	}
	p.link.write(frame, message)
	if closing {
		p.closed = true
		delete(p.link.Channels, p.channel.Number)
	}
}

func closes(message wire.Message) bool {
	switch message.(type) {
	case *wire.End, *wire.Detach, *wire.Release, *wire.Dismiss, *wire.Error:
		return true
	}
	return false
}

// refuse ends the channel with ERROR.
func (p *port) refuse(refusal *wire.Refusal) {
	if !p.closed {
		p.send(errorOf(refusal))
		p.closed = false
		p.close(refusal)
	}
}

// receive passes a message to the channel's handler.
func (p *port) receive(message wire.Message) {
	if p.closed {
		return
	}
	if m, failed := message.(*wire.Error); failed {
		p.forget()
		p.close(&wire.Refusal{Code: wire.Code(m.Code), Clause: m.Clause, Text: m.Text, Offset: -1, RetryMs: wire.Or(m.RetryMs, 0)})
		return
	}
	if closes(message) {
		// Close before calling the handler, so that it cannot send a reply (CH-8).
		p.closed = true
		p.forget()
	}
	if p.take == nil {
		return
	}
	refusal := p.take(message)
	switch {
	case refusal == nil:
	case p.closed:
		p.closed = false
		p.close(refusal)
	case p.link != nil:
		p.link.refuse(wire.Frame{Type: wire.InfoOf(message).Type, Channel: p.channel.Number}, refusal)
	default:
		p.refuse(refusal)
	}
}

func (p *port) forget() {
	if p.link != nil {
		delete(p.link.Channels, p.channel.Number)
	}
}

// close notifies the channel's handler that the channel is gone.
func (p *port) close(why *wire.Refusal) {
	if p.closed {
		return
	}
	p.closed = true
	if p.lost != nil {
		p.lost(why)
	}
}

package protocol

import (
	"bytes"
	"strings"

	"example.org/dsdp/wire"
)

// Fate says how a frame that was not refused is handled.
type Fate int

// Values of Fate.
const (
	Taken   Fate = iota
	Ignored      // its type is unknown and odd (R-1, C-17)
	Dropped      // it was in flight when its channel closed (CH-4)
)

// stream is the state of one direction of a connection (C-1).
type stream struct {
	hello   *wire.Hello
	payload []byte
	ready   bool
	done    bool
	highest uint32 // channel opened last (CH-2)
}

// Connection is the state machine of one end of a connection (section 9). It tracks outgoing frames
// and validates incoming ones.
type Connection struct {
	Dialer bool   // this side dialed
	Own    []byte // node id
	Peer   []byte // node id, as authenticated by TLS (T-6)
	// Cluster is this side's cluster id. A dialer knows it before it sends HELLO.
	Cluster []byte
	// CertifiedRoles names the roles to which the peer's certificate restricts it (RC-1). Nil grants all.
	CertifiedRoles []string
	Agreement
	Channels map[uint32]*Channel
	own      stream
	peer     stream
	pings    []uint64 // not answered yet
	requests int      // STATUS_REQUEST not answered yet
}

// NewConnection returns a connection in its state before the first HELLO.
func NewConnection(dialer bool, own, peer []byte) *Connection {
	return &Connection{Dialer: dialer, Own: own, Peer: peer, Channels: map[uint32]*Channel{}}
}

// Open reports whether both sides have sent READY and neither has closed.
func (c *Connection) Open() bool {
	return c.own.ready && c.peer.ready && !c.Done()
}

// Done reports whether either side has ended the connection.
func (c *Connection) Done() bool {
	return c.own.done || c.peer.done
}

// PeerHello returns the peer's HELLO, or nil if it has not arrived.
func (c *Connection) PeerHello() *wire.Hello {
	return c.peer.hello
}

// Agreed reports whether both sides have sent HELLO.
func (c *Connection) Agreed() bool {
	return c.own.hello != nil && c.peer.hello != nil
}

// Pinged reports whether a PING has no PONG yet (H-1).
func (c *Connection) Pinged() bool {
	return len(c.pings) > 0
}

// Limit returns the maximum payload size that this side accepts (F-2).
func (c *Connection) Limit() int {
	if !c.peer.ready || c.own.hello == nil {
		return wire.MaxHandshakePayload
	}
	return int(c.own.hello.Limits.MaxPayload)
}

// Lost ends the connection and with it all its channels (CH-8).
func (c *Connection) Lost() {
	c.peer.done = true
	for _, channel := range c.Channels {
		channel.State = Closed
	}
}

func unexpected(clause, format string, values ...any) *wire.Refusal {
	return wire.Refuse(wire.MessageUnexpected, clause, format, values...)
}

// everywhere makes a refusal apply to the whole connection (E-2).
func everywhere(refusal *wire.Refusal) *wire.Refusal {
	refusal.Connection = true
	return refusal
}

// Receive validates a frame from the peer. For an accepted frame it returns the message and, except
// on channel 0, the channel. The caller must then pass the message to the channel's Follow. Checks
// run in the order that replay requires.
func (c *Connection) Receive(f wire.Frame) (wire.Message, *Channel, Fate, *wire.Refusal) {
	info := wire.Messages[f.Type]
	refuse := func(refusal *wire.Refusal) (wire.Message, *Channel, Fate, *wire.Refusal) {
		return nil, nil, Taken, refusal
	}
	early := !c.own.ready || !c.peer.ready
	if early && (info == nil || info.Name != "HELLO" && info.Name != "READY" && info.Name != "ERROR") {
		return refuse(everywhere(unexpected("C-4", "message type %#02x before the handshake is complete", f.Type)))
	}
	opens := info != nil && info.Opens
	if !opens && c.closed(f.Channel) {
		_, refusal := wire.ParseMap(f.Payload)
		return nil, nil, Dropped, refusal
	}
	fields, refusal := wire.ParseMap(f.Payload)
	if refusal != nil {
		return refuse(refusal)
	}
	if c.withoutFeature(info) {
		if f.Type%2 == 0 {
			return refuse(wire.Refuse(wire.MessageUnknown, "C-17", "message type %#02x without its feature", f.Type))
		}
		return nil, nil, Ignored, nil
	}
	message, refusal := wire.Read(f.Type, fields)
	if refusal != nil {
		if !opens && c.Channels[f.Channel] == nil {
			refusal = everywhere(refusal)
		}
		if opens && c.checkNumber(f.Channel) == nil {
			c.peer.highest = f.Channel
		}
		return refuse(refusal)
	}
	if message == nil {
		return nil, nil, Ignored, nil
	}
	if refusal := c.peer.order(info, f.Channel); refusal != nil {
		return refuse(everywhere(refusal))
	}
	if info.Plane == "connection" || info.Plane == "join" || f.Channel == 0 {
		refusal := c.receiveHere(info, f, message)
		return message, nil, Taken, refusal
	}
	if opens {
		channel, refusal := c.opened(info, f.Channel, message)
		return message, channel, Taken, refusal
	}
	channel := c.Channels[f.Channel]
	if channel == nil {
		return refuse(everywhere(unexpected("CH-4", "%s on channel %d, which was never opened", info.Name, f.Channel)))
	}
	if refusal := channel.take(info); refusal != nil {
		return refuse(refusal)
	}
	return message, channel, Taken, checkFeatures(message, c.Features)
}

// withoutFeature reports whether a message counts as an unknown type here (C-17).
func (c *Connection) withoutFeature(info *wire.Info) bool {
	if info == nil {
		return false
	}
	switch info.Name {
	case "PROGRESS", "WAIT":
		return !c.Features.Has(wire.FeatureProgress)
	case "FETCH", "HELD", "PART", "GRANT", "DONE":
		return true // these use separate connections (ST-13)
	case "MANIFEST_REQUEST", "MANIFEST", "RANGE_REQUEST", "RANGE", "ENCODE_REQUEST", "ENCODED", "EMBED_REQUEST", "VECTORS":
		return true // and so do these (WT-1)
	case "IMAGE_REQUEST", "IMAGE_DATA":
		return true // this node does not announce IMAGES
	case "CLEAR", "CLEARED":
		return true // this node does not announce CLEARING
	case "FOLLOW", "FOLLOWED":
		return !c.Features.Has(wire.FeatureFollowers)
	case "PEER_REPORT":
		return !c.Features.Has(wire.FeaturePlacement)
	case "RENEW", "RENEWED":
		return !c.Features.Has(wire.FeatureRenewal)
	}
	return false
}

// order validates the order of HELLO, READY and later messages (C-1, C-2).
func (s *stream) order(info *wire.Info, channel uint32) *wire.Refusal {
	switch {
	case info.Name == "HELLO" && s.hello != nil || info.Name == "READY" && (s.hello == nil || s.ready):
		return unexpected("C-2", "%s a second time, or out of order", info.Name)
	case (info.Name == "HELLO" || info.Name == "READY") && channel != 0:
		return unexpected("C-2", "%s on channel %d", info.Name, channel)
	}
	return nil
}

// receiveHere validates messages that belong on channel 0 or arrived on it (CH-3).
func (c *Connection) receiveHere(info *wire.Info, f wire.Frame, message wire.Message) *wire.Refusal {
	if info.Plane == "join" {
		return everywhere(unexpected("J-2", "%s is for joining connections", info.Name))
	}
	if (info.Plane == "connection") != (f.Channel == 0) && info.Name != "ERROR" {
		return everywhere(unexpected("CH-3", "%s on channel %d", info.Name, f.Channel))
	}
	switch m := message.(type) {
	case *wire.Hello:
		return c.greeted(m, f.Payload)
	case *wire.Ready:
		c.peer.ready = true
		if !bytes.Equal(m.Negotiated, c.Negotiated[:]) {
			return wire.Refuse(wire.NegotiationMismatch, "C-6", "the two sides saw different HELLO messages")
		}
	case *wire.Pong:
		if len(c.pings) == 0 || c.pings[0] != m.Sequence {
			return unexpected("H-2", "PONG %d answers nothing", m.Sequence)
		}
		c.pings = c.pings[1:]
	case *wire.Status:
		if c.requests == 0 {
			return unexpected("C-12", "STATUS that nobody asked for")
		}
		c.requests--
	case *wire.Goodbye, *wire.Error:
		c.Lost()
	}
	return nil
}

// greeted validates a HELLO (C-5, C-7, R-1) and negotiates the connection's parameters.
func (c *Connection) greeted(hello *wire.Hello, payload []byte) *wire.Refusal {
	if !bytes.Equal(hello.NodeID, c.Peer) {
		return wire.Refuse(wire.IdentityMismatch, "C-5", "HELLO names another node than the certificate")
	}
	if bytes.Equal(hello.NodeID, c.Own) {
		return wire.Refuse(wire.IdentityMismatch, "C-5", "this is the node's own id")
	}
	if c.Cluster != nil && !bytes.Equal(hello.Cluster, c.Cluster) {
		return wire.Refuse(wire.ClusterMismatch, "C-5", "cluster %x, this is %x", hello.Cluster, c.Cluster)
	}
	if refusal := CheckHello(hello); refusal != nil {
		return refusal
	}
	if refusal := c.checkRoles(hello); refusal != nil {
		return everywhere(refusal)
	}
	c.peer.hello, c.peer.payload = hello, payload
	c.agree()
	return nil
}

// checkRoles refuses known roles that the peer's certificate does not grant (RC-2).
func (c *Connection) checkRoles(hello *wire.Hello) *wire.Refusal {
	claimed := map[wire.Role]bool{}
	for _, role := range hello.Roles {
		claimed[wire.Role(role)] = true
	}
	for _, offer := range hello.Models {
		claimed[wire.Role(offer.Role)] = true
	}
	for _, role := range []wire.Role{wire.RoleClient, wire.RoleLeader, wire.RoleDrafter, wire.RoleVerifier, wire.RoleVoter, wire.RoleStage} {
		granted := c.CertifiedRoles == nil
		for _, name := range c.CertifiedRoles {
			granted = granted || name == strings.ToLower(role.String())
		}
		if claimed[role] && !granted {
			return wire.Refuse(wire.RoleUnsupported, "RC-2", "the certificate does not grant the %s role", role)
		}
	}
	return nil
}

func (c *Connection) agree() {
	switch {
	case !c.Agreed():
	case c.Dialer:
		c.Agreement = Negotiate(c.peer.hello, c.own.hello, c.peer.payload, c.own.payload)
	default:
		c.Agreement = Negotiate(c.own.hello, c.peer.hello, c.own.payload, c.peer.payload)
	}
}

// Sent updates the state for an outgoing frame, and returns its channel.
func (c *Connection) Sent(f wire.Frame, message wire.Message) *Channel {
	info := wire.InfoOf(message)
	switch m := message.(type) {
	case *wire.Hello:
		c.own.hello, c.own.payload, c.Cluster = m, f.Payload, m.Cluster
		c.agree()
	case *wire.Ready:
		c.own.ready = true
	case *wire.Ping:
		c.pings = append(c.pings, m.Sequence)
	case *wire.StatusRequest:
		c.requests++
	case *wire.Goodbye:
		c.own.done = true
		c.Lost()
	case *wire.Error:
		if f.Channel == 0 {
			c.own.done = true
			c.Lost()
		}
	}
	if info.Opens {
		c.own.highest = f.Channel
		channel := newChannel(info, f.Channel, true, message)
		c.Channels[f.Channel] = channel
		return channel
	}
	channel := c.Channels[f.Channel]
	if channel != nil {
		channel.Follow(message)
	}
	return channel
}

// NextChannel returns the number of the next channel that this side opens (CH-1).
func (c *Connection) NextChannel() uint32 {
	if c.own.highest > 0 {
		return c.own.highest + 2
	}
	if c.Dialer {
		return 1
	}
	return 2
}

package node

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net"
	"sort"
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// Rate limit for useless frames from a peer: burst size, and frames per second (C-11).
const (
	uselessAtOnce = 128
	uselessRate   = 16
)

// link is one connection to a peer.
type link struct {
	*protocol.Connection
	node    *Node
	in      wire.Splitter
	out     *outbox
	wasOpen bool
	failure error // why either side closed the link with ERROR
	over    bool
	heard   time.Time
	pings   uint64
	pinged  time.Time
	leaving bool // the peer's verifier is draining (C-15)
	useless float64
	counted time.Time

	target      *dialTarget // nil if the peer dialed
	address     string
	local       bool // the peer is on this machine
	certificate *x509.Certificate
	listNumber  uint64 // of the revocation list that was last sent
}

func newLink(n *Node, connection *tls.Conn, target *dialTarget) *link {
	l := &link{node: n, out: newOutbox(), heard: time.Now(), counted: time.Now()}
	l.Connection = protocol.NewConnection(target != nil, n.Identity.NodeID, peerOf(connection))
	l.Cluster = n.Identity.Cluster
	l.certificate = connection.ConnectionState().PeerCertificates[0]
	l.CertifiedRoles = uriValues(l.certificate, "role")
	remote := connection.RemoteAddr().(*net.TCPAddr)
	l.address, l.local = remote.String(), remote.IP.IsLoopback()
	if target != nil {
		l.target, l.address = target, target.address
	}
	return l
}

// begin starts the handshake. The acceptor sends HELLO first (C-3).
func (l *link) begin() {
	if !l.Dialer {
		l.greet()
	}
	l.node.after(handshakeTime, func() {
		if !l.wasOpen {
			l.fail(wire.Refuse(wire.HandshakeTimeout, "C-5", "not open after %s", handshakeTime))
		}
	})
}

// greet sends HELLO with a GREASE feature and key, which the peer must ignore.
func (l *link) greet() {
	hello := l.node.hello
	hello.Nonce = random(16)
	hello.Features = append([]uint64{protocol.GreaseFeatures[draw(len(protocol.GreaseFeatures))]}, protocol.Implemented...)
	hello.Features = append(hello.Features, wire.FeatureRenewal, wire.FeatureRoles, wire.FeaturePlacement)
	if l.node.has(wire.RoleVerifier) && l.node.Follow {
		hello.Features = append(hello.Features, wire.FeatureFollowers)
	}
	sort.Slice(hello.Features, func(i, j int) bool { return hello.Features[i] < hello.Features[j] })
	frame := wire.Encode(0, &hello)
	fields, _ := wire.ParseMap(frame.Payload)
	key := protocol.GreaseKeys[draw(len(protocol.GreaseKeys))]
	frame.Payload = wire.AppendItem(nil, append(fields, wire.Entry{Key: key, Value: random(draw(8))}))
	l.write(frame, &hello)
}

// write sends a frame and updates the connection state.
func (l *link) write(frame wire.Frame, message wire.Message) *protocol.Channel {
	if l.over {
		return nil
	}
	info := wire.InfoOf(message)
	channel := l.Sent(frame, message)
	urgent := info.Plane == "connection" && info.Name != "STATUS" && info.Name != "GOODBYE"
	if !l.out.add(frame.Append(nil), urgent) {
		l.lost()
		l.out.close()
	}
	return channel
}

func (l *link) send(number uint32, message wire.Message) {
	l.write(wire.Encode(number, message), message)
}

// received processes bytes from the peer.
func (l *link) received(data []byte) {
	l.heard = time.Now()
	l.in.Add(data)
	for !l.over {
		l.in.Limit = l.Limit()
		frame, whole, refusal := l.in.Next()
		if refusal != nil {
			l.fail(refusal)
			return
		}
		if !whole {
			return
		}
		l.take(frame)
	}
}

func (l *link) take(frame wire.Frame) {
	message, channel, fate, refusal := l.Receive(frame)
	switch {
	case refusal != nil:
		l.refuse(frame, refusal)
	case fate == protocol.Ignored:
		l.count()
	case fate == protocol.Dropped:
	case channel == nil:
		l.here(message)
	case channel.Seat == nil:
		p := &port{node: l.node, link: l, channel: channel, peer: l.neighbour()}
		channel.Seat = p
		if refusal := l.node.engage(p, message); refusal != nil {
			l.refuse(frame, refusal)
		}
	default:
		p := channel.Seat.(*port)
		channel.Follow(message)
		p.receive(message)
	}
}

// refuse answers a frame with ERROR, for its channel or the whole connection (E-1, E-2).
func (l *link) refuse(frame wire.Frame, refusal *wire.Refusal) {
	report := errorOf(refusal)
	report.MessageType = wire.Some(uint64(frame.Type))
	if refusal.EndsConnection(frame.Channel) {
		l.end(report)
		return
	}
	l.count()
	channel := l.Channels[frame.Channel]
	l.send(frame.Channel, report)
	if channel != nil {
		if p, _ := channel.Seat.(*port); p != nil {
			p.close(refusal)
		}
		delete(l.Channels, frame.Channel)
	}
}

// errorOf builds the ERROR message for a refusal.
func errorOf(refusal *wire.Refusal) *wire.Error {
	text := refusal.Text
	if len(text) > 512 {
		text = text[:512]
	}
	report := &wire.Error{Code: uint64(refusal.Code), Clause: refusal.Clause, Text: string(bytes.ToValidUTF8([]byte(text), nil))}
	if refusal.Offset >= 0 {
		report.Offset = wire.Some(uint64(refusal.Offset))
	}
	if refusal.RetryMs > 0 {
		report.RetryMs = &refusal.RetryMs
	}
	return report
}

// fail closes the connection with ERROR.
func (l *link) fail(refusal *wire.Refusal) {
	l.end(errorOf(refusal))
}

func (l *link) end(last wire.Message) {
	if l.over {
		return
	}
	if m, ok := last.(*wire.Error); ok {
		l.failure = fmt.Errorf("%s (%s)", wire.Code(m.Code), m.Clause)
	}
	l.send(0, last)
	l.out.finish()
	l.lost()
}

// leave closes the connection gracefully (C-13).
func (l *link) leave() {
	l.end(&wire.Goodbye{})
}

// count charges one useless frame against the rate limit (C-11).
func (l *link) count() {
	now := time.Now()
	l.useless -= uselessRate * now.Sub(l.counted).Seconds()
	l.counted = now
	if l.useless < 0 {
		l.useless = 0
	}
	if l.useless++; l.useless > uselessAtOnce {
		l.fail(wire.Refuse(wire.Flooded, "C-11", "more than %d useless frames", uselessAtOnce))
	}
}

// here handles the messages of channel 0.
func (l *link) here(message wire.Message) {
	switch m := message.(type) {
	case *wire.Hello:
		if l.Dialer {
			l.greet()
			l.send(0, &wire.Ready{Negotiated: l.Negotiated[:]})
		}
	case *wire.Ready:
		if !l.Dialer {
			l.send(0, &wire.Ready{Negotiated: l.Negotiated[:]})
		}
		l.opened()
	case *wire.Ping:
		l.count()
		l.send(0, &wire.Pong{Sequence: m.Sequence})
	case *wire.Capacity:
		if m.Role == uint64(wire.RoleVerifier) {
			l.leaving = m.LeavingMs != nil
		}
	case *wire.PeerReport:
		l.count()
		l.node.learn(l, m.Addresses)
	case *wire.Renew:
		l.count()
		l.send(0, &wire.Renewed{}) // This node does not hold the CA.
	case *wire.Renewed:
		l.count()
		if l.node.Identity.adopt(m.Certificate) {
			l.node.save()
		}
	case *wire.Revoked:
		l.count()
		l.node.receiveRevocations(m)
	case *wire.StatusRequest:
		l.count()
		document, _ := json.Marshal(map[string]any{
			"agent": l.node.hello.Agent, "links": len(l.node.links), "sessions": len(l.node.leader.sessions)})
		l.send(0, &wire.Status{Document: string(document)})
	case *wire.Goodbye, *wire.Error:
		if failure, ok := m.(*wire.Error); ok {
			l.failure = peerFailure(failure)
		}
		l.out.finish()
		l.lost()
	}
}

// peerFailure converts the ERROR with which a peer closed the link. A timeout or a shutdown is no
// refusal: the next attempt can succeed, as after this machine has slept.
func peerFailure(m *wire.Error) error {
	switch wire.Code(m.Code) {
	case wire.HeartbeatTimeout, wire.HandshakeTimeout, wire.ShuttingDown:
		return fmt.Errorf("closed: %q", m.Text)
	}
	return fmt.Errorf("%w: %q", ErrRefused, m.Text)
}

// opened is called once both sides have sent READY.
func (l *link) opened() {
	l.wasOpen = true
	payload := wire.AppendItem(nil, wire.Map{{Key: uint64(draw(64)), Value: random(draw(16))}})
	grease := wire.Frame{Type: byte(0xe1 + 2*draw(16)), Payload: payload}
	l.out.add(grease.Append(nil), true)
	l.beat()
	l.node.linked(l)
}

// beat pings a silent peer and eventually times it out (H-1, H-3).
func (l *link) beat() {
	interval := time.Duration(l.HeartbeatMs) * time.Millisecond
	silent := time.Since(l.heard)
	switch {
	case l.over:
		return
	case silent >= interval && !l.Pinged():
		// Always ping before timing out, even if this process itself was paused.
		l.pings++
		l.pinged = time.Now()
		l.send(0, &wire.Ping{Sequence: l.pings % (1 << 32)})
	case silent >= 4*interval && time.Since(l.pinged) >= interval:
		// Process data that has already arrived before declaring a timeout.
		heard := l.heard
		l.node.after(interval/8, func() {
			if l.heard == heard {
				l.fail(wire.Refuse(wire.HeartbeatTimeout, "H-3", "nothing came for %s", silent))
				return
			}
			l.beat()
		})
		return
	}
	l.node.after(interval/4, l.beat)
}

// lost cleans up after a link, however it ended.
func (l *link) lost() {
	if l.over {
		return
	}
	l.over = true
	ports := make([]*port, 0, len(l.Channels))
	for _, channel := range l.Channels {
		if p, _ := channel.Seat.(*port); p != nil {
			ports = append(ports, p)
		}
	}
	l.Lost()
	sort.Slice(ports, func(i, j int) bool { return ports[i].channel.Number < ports[j].channel.Number })
	l.node.unlinked(l)
	for _, p := range ports {
		p.close(nil)
	}
}

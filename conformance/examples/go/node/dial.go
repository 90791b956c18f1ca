package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"time"

	"example.org/dsdp/wire"
)

const (
	handshakeTime       = 10 * time.Second // C-5
	firstPause          = 50 * time.Millisecond
	longestPause        = 2 * time.Second
	longestLearnedPause = 5 * time.Second
	quietAttempts       = 3
)

// dialTarget is an address that is dialed whenever its node has no link.
type dialTarget struct {
	address  string
	peer     []byte // the id of the node last known to be there
	link     *link  // from the TLS handshake until the connection closes
	attempts int

	leaderlessAttempts int // consecutive attempts that ended while no leader was linked
}

// linkError is ErrRefused or ErrUnreachable, and wraps its cause.
type linkError struct {
	error
	kind error
}

func (e linkError) Is(kind error) bool { return kind == e.kind }
func (e linkError) Unwrap() error      { return e.error }

func (n *Node) accept() {
	for {
		connection, err := n.listener.Accept()
		if err != nil {
			return
		}
		go n.run(tls.Server(connection, n.Identity.tlsConfig()), nil)
	}
}

// dialAll sets the addresses to dial.
func (n *Node) dialAll(addresses []string) {
	n.addresses = addresses
	for _, address := range addresses {
		if n.targets[address] == nil {
			t := &dialTarget{address: address}
			n.targets[address] = t
			n.soon(func() { n.dial(t) })
		}
	}
}

func (n *Node) dial(t *dialTarget) {
	switch {
	case !contains(n.addresses, t.address):
		delete(n.targets, t.address)
		n.setProblem(t.address, nil)
	case n.reaches(t.peer):
		n.redial(t, nil)
	default:
		go func() {
			connection, err := connect(n.ctx, t.address)
			if err == nil {
				err = n.run(tls.Client(connection, n.Identity.tlsConfig()), t)
			}
			n.do(func() { n.redial(t, err) })
		}()
	}
}

// redial reports a failure, and schedules the next attempt with exponential backoff (SEC-2).
func (n *Node) redial(t *dialTarget, err error) {
	failure := classify(t.address, err)
	// Learned addresses go stale, which matters only if no leader is left for longer than it takes to reconnect.
	t.leaderlessAttempts++
	if n.neighbours(wire.RoleLeader) != nil {
		t.leaderlessAttempts = 0
	}
	matters := n.fixedPeers || failure.kind == ErrRefused || t.leaderlessAttempts > quietAttempts
	if !matters {
		n.setProblem(t.address, nil)
	} else if err != nil && n.refusal() == nil {
		n.setProblem(t.address, failure)
	}
	pause := longestLearnedPause
	if n.fixedPeers {
		pause = longestPause
	}
	if backoff := firstPause << t.attempts; backoff < pause {
		pause = backoff
		t.attempts++
	}
	t.link = nil
	n.after(pause, func() { n.dial(t) })
}

// classify also strips local ports and times from an error, which would make each repetition look new.
func classify(address string, err error) linkError {
	kind := ErrUnreachable
	var network *net.OpError
	var invalid x509.CertificateInvalidError
	switch {
	case errors.As(err, &invalid):
		invalid.Detail = "the peer's"
		kind, err = ErrRefused, invalid
	case errors.Is(err, ErrRefused) || errors.As(err, new(x509.UnknownAuthorityError)):
		kind = ErrRefused
	case errors.As(err, &network):
		if err = (&net.OpError{Op: network.Op, Err: network.Err}); network.Op == "remote error" { // a TLS alert
			kind = ErrRefused
		}
	}
	return linkError{fmt.Errorf("no link to %s (%w); retrying", address, err), kind}
}

func (n *Node) dialSucceeded(t *dialTarget) {
	if t == nil {
		return
	}
	n.setProblem(t.address, nil)
	if n.refusal() == nil {
		t.attempts, t.leaderlessAttempts = 0, 0
	}
}

// reaches reports whether a link to the node exists, whichever side dialed (C-14).
func (n *Node) reaches(id []byte) bool {
	for _, l := range n.links {
		if bytes.Equal(l.Peer, id) {
			return true
		}
	}
	return false
}

// admit starts a link's handshake, unless this node has already dialed its peer. Two addresses of
// one node may answer at once, and the second link would end the first.
func (n *Node) admit(l *link) bool {
	if t := l.target; t != nil {
		t.peer = l.Peer
		for _, other := range n.targets {
			if other.link != nil && !other.link.over && bytes.Equal(other.link.Peer, t.peer) {
				return false
			}
		}
		t.link = l
	}
	l.begin()
	return true
}

// run serves a connection from the TLS handshake until it closes, and returns why it failed.
func (n *Node) run(connection *tls.Conn, target *dialTarget) (err error) {
	defer connection.Close()
	limit, cancel := context.WithTimeout(n.ctx, handshakeTime)
	defer cancel()
	if err := connection.HandshakeContext(limit); err != nil {
		return err
	}
	l := newLink(n, connection, target)
	admitted := false
	if n.call(func() { admitted = n.admit(l) }); !admitted {
		return nil
	}
	go l.out.write(connection)
	buffer := make([]byte, 1<<16)
	for err == nil {
		var count int
		if count, err = connection.Read(buffer); count > 0 {
			data := append([]byte(nil), buffer[:count]...)
			n.do(func() { l.received(data) })
		}
	}
	n.call(func() {
		if l.over {
			err = l.failure
		}
		l.lost()
	})
	l.out.close()
	return err
}

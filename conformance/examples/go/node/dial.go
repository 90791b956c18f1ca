package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"time"
)

const (
	handshakeTime = 10 * time.Second // C-5
	firstPause    = 50 * time.Millisecond
	longestPause  = 2 * time.Second
)

func (n *Node) accept() {
	for {
		connection, err := n.listener.Accept()
		if err != nil {
			return
		}
		go n.run(tls.Server(connection, &n.Identity.settings), false)
	}
}

// dial keeps reconnecting to an address, with exponential backoff (SEC-2).
func (n *Node) dial(address string) {
	pause := firstPause
	var answered []byte
	reported := false
	for {
		if !n.reaches(answered) {
			connection, err := net.DialTimeout("tcp", address, handshakeTime)
			if err == nil {
				var up bool
				if answered, up, err = n.run(tls.Client(connection, &n.Identity.settings), true); up {
					pause = firstPause
					reported = false
				}
			}
			if err != nil && !reported {
				reported = true
				n.report(fmt.Errorf("no link to %s (%w); retrying", address, err))
			}
		}
		select {
		case <-n.stopped:
			return
		case <-time.After(pause):
		}
		if pause *= 2; pause > longestPause {
			pause = longestPause
		}
	}
}

// reaches reports whether a link to the node exists, whichever side dialed (C-14).
func (n *Node) reaches(id []byte) bool {
	found := make(chan bool, 1)
	n.do(func() {
		for _, l := range n.links {
			if bytes.Equal(l.Peer, id) {
				found <- true
				return
			}
		}
		found <- false
	})
	select {
	case there := <-found:
		return there
	case <-n.stopped:
		return true
	}
}

// run serves a connection from the TLS handshake until it closes. It returns the peer's node id,
// whether the link came up, and why the peer refused it.
func (n *Node) run(connection *tls.Conn, dialer bool) (peer []byte, up bool, failure error) {
	defer connection.Close()
	limit, cancel := context.WithTimeout(context.Background(), handshakeTime)
	defer cancel()
	if err := connection.HandshakeContext(limit); err != nil {
		return nil, false, err
	}
	l := newLink(n, connection, dialer)
	n.do(l.begin)
	go l.out.write(connection)
	buffer := make([]byte, 1<<16)
	for {
		count, err := connection.Read(buffer)
		if count > 0 {
			data := append([]byte(nil), buffer[:count]...)
			n.do(func() { l.received(data) })
		}
		if err != nil {
			break
		}
	}
	opened := make(chan bool, 1)
	n.do(func() { l.lost(); opened <- l.wasOpen })
	l.out.close()
	select {
	case up = <-opened:
		failure = l.failure
	case <-n.stopped:
	}
	return l.Peer, up, failure
}

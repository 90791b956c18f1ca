package node

import (
	"errors"
	"log"
	"time"

	"example.org/dsdp/wire"
)

// Errors that Config.OnError receives, for errors.Is. The node keeps trying after each of them.
var (
	ErrUnreachable = errors.New("unreachable")
	ErrRefused     = errors.New("refused")
	ErrRevoked     = errors.New("this node is revoked; run `dsdp revoke --undo`, or delete its identity and join again")
	ErrExpiring    = errors.New("the certificate expires soon")
	ErrExpired     = errors.New("the certificate has expired or is not valid yet")
)

// The subjects of problems, apart from addresses.
const (
	aboutCertificate = "certificate"
	aboutRevocation  = "revocation"
	aboutStorage     = "storage"
)

// Status is a node's connection state.
type Status struct {
	Leaders  []string  // the addresses of the connected leaders
	Expires  time.Time // when the current certificate expires
	Problems []error   // the reported connection, certificate and storage errors that still apply
}

// Status returns the node's connection state.
func (n *Node) Status() Status {
	s := Status{Expires: n.Identity.certificate().NotAfter}
	n.call(func() {
		for _, l := range n.links {
			if plays(l.PeerHello(), wire.RoleLeader) {
				s.Leaders = append(s.Leaders, l.address)
			}
		}
		for _, err := range n.problems {
			s.Problems = append(s.Problems, err)
		}
	})
	return s
}

// report passes an error to the caller, without blocking.
func (n *Node) report(err error) {
	if n.OnError != nil {
		go n.OnError(err)
	} else {
		go log.Print("dsdp: ", err)
	}
}

// setProblem reports an error unless it is the subject's current one. Nil clears it.
func (n *Node) setProblem(subject string, err error) {
	if old := n.problems[subject]; err == nil {
		delete(n.problems, subject)
	} else if old == nil || old.Error() != err.Error() {
		n.problems[subject] = err
		n.report(err)
	}
}

// refusal returns why peers refuse this node, if they do.
func (n *Node) refusal() error {
	if err := n.problems[aboutCertificate]; n.problems[aboutRevocation] == nil && errors.Is(err, ErrExpired) {
		return err
	}
	return n.problems[aboutRevocation]
}

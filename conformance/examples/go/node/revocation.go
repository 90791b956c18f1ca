package node

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/binary"
	"encoding/hex"

	"example.org/dsdp/identity"
	"example.org/dsdp/wire"
)

// isRevoked reports whether the list names a certificate's key, its node (J-15) or its fleet (FL-5).
func isRevoked(list *wire.Revoked, certificate *x509.Certificate) bool {
	id := sha256.Sum256(certificate.RawSubjectPublicKeyInfo)
	entries := append(uriValues(certificate, "client-of"), hex.EncodeToString(id[:]))
	for _, fleet := range uriValues(certificate, "fleet") {
		entry := sha256.Sum256([]byte("DSDP fleet v1\x00" + fleet))
		entries = append(entries, hex.EncodeToString(entry[:]))
	}
	for rest := bytes.NewBuffer(list.Nodes); rest.Len() > 0; {
		if contains(entries, hex.EncodeToString(rest.Next(sha256.Size))) {
			return true
		}
	}
	return false
}

// revocations returns the stored list, or an empty one with number 0.
func (s storedIdentity) revocations() *wire.Revoked {
	empty := &wire.Revoked{}
	if list, refusal := wire.Decode(wire.Frame{Type: wire.InfoOf(empty).Type, Payload: s.Revoked}); refusal == nil {
		return list.(*wire.Revoked)
	}
	return empty
}

// receiveRevocations stores and enforces a list that the CA has signed (J-13).
func (n *Node) receiveRevocations(list *wire.Revoked) {
	i := n.Identity
	signed := append(binary.BigEndian.AppendUint64(nil, list.Number), list.Nodes...)
	if genuine, _ := identity.Verify(i.authority.RawSubjectPublicKeyInfo, "dsdp-revoked/1", signed, list.Signature); !genuine {
		return
	}
	i.mutex.Lock()
	newer := list.Number > i.stored.revocations().Number
	if newer {
		i.stored.Revoked = wire.Encode(0, list).Payload
	}
	i.mutex.Unlock()
	if newer {
		n.save()
	}
	var problem error
	if isRevoked(i.snapshot().revocations(), i.certificate()) {
		problem = ErrRevoked
	}
	n.setProblem(aboutRevocation, problem)
	for _, l := range n.links {
		l.enforceRevocations()
	}
}

// enforceRevocations sends the list if it is new on this link, and closes the link if its peer is revoked.
func (l *link) enforceRevocations() {
	if list := l.node.Identity.snapshot().revocations(); list.Number != l.listNumber {
		l.listNumber = list.Number
		l.send(0, list)
		if isRevoked(list, l.certificate) {
			l.leave()
		}
	}
}

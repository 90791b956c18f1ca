package node

import (
	"bytes"
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"example.org/dsdp/identity"
)

const alpn = "dsdp/1"

// wallClock is the clock for certificates.
var wallClock = time.Now

// Identity is a node's certificate and key, and its cluster's certificate authority. A running node
// renews the certificate and learns addresses, and stores both if the identity came from Join.
type Identity struct {
	NodeID    []byte
	Cluster   []byte
	Peers     []string // the addresses that were known when Join returned
	authority *x509.Certificate
	key       crypto.PrivateKey
	file      string
	token     *identity.Token // a fleet's machine can join with it again
	joinError error           // why a new token was not used
	saving    sync.Mutex

	mutex   sync.Mutex // guards the rest, because nodes can share an identity
	current *x509.Certificate
	stored  storedIdentity
}

// ReadIdentity reads the PEM files of a node.
func ReadIdentity(certificate, key, authority []byte) (*Identity, error) {
	pair, err := tls.X509KeyPair(certificate, key)
	if err != nil {
		return nil, err
	}
	own, err := x509.ParseCertificate(pair.Certificate[0])
	if err != nil {
		return nil, err
	}
	block, _ := pem.Decode(authority)
	if block == nil {
		return nil, errors.New("the authority's certificate is no PEM")
	}
	i := &Identity{current: own, key: pair.PrivateKey}
	if i.authority, err = x509.ParseCertificate(block.Bytes); err != nil {
		return nil, err
	}
	if i.NodeID, err = identity.NodeID(own.RawSubjectPublicKeyInfo); err != nil {
		return nil, err
	}
	i.Cluster = identity.ClusterID(i.authority)
	return i, nil
}

func (i *Identity) tlsConfig() *tls.Config {
	pair := tls.Certificate{Certificate: [][]byte{i.certificate().Raw}, PrivateKey: i.key}
	pool := x509.NewCertPool()
	pool.AddCert(i.authority)
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, NextProtos: []string{alpn},
		RootCAs: pool, ClientCAs: pool, ClientAuth: tls.RequireAndVerifyClientCert, ServerName: "dsdp.internal",
		SessionTicketsDisabled: true, VerifyConnection: i.check, Time: wallClock,
	}
}

func (i *Identity) certificate() *x509.Certificate {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	return i.current
}

func (i *Identity) snapshot() storedIdentity {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	return i.stored
}

// adopt replaces the certificate if the new one is genuine (J-7) and an improvement.
func (i *Identity) adopt(der []byte) bool {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	next, err := x509.ParseCertificate(der)
	if err != nil || identity.CheckCertificate(next, i.authority) != nil ||
		!bytes.Equal(next.RawSubjectPublicKeyInfo, i.current.RawSubjectPublicKeyInfo) ||
		!isValid(next) || isValid(i.current) && !next.NotAfter.After(i.current.NotAfter) {
		return false
	}
	i.current, i.stored.Certificate = next, encodePEM("CERTIFICATE", der)
	return true
}

// addPeers moves addresses to the front of the known ones, and reports whether any is new.
func (i *Identity) addPeers(addresses []string) (added bool) {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	merged := mergeAddresses(addresses, i.stored.Peers)
	for _, address := range merged {
		added = added || !contains(i.stored.Peers, address)
	}
	i.stored.Peers = merged
	return added
}

func encodePEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func isValid(certificate *x509.Certificate) bool {
	now := wallClock()
	return !now.Before(certificate.NotBefore) && now.Before(certificate.NotAfter)
}

// nameOf returns the name with which a node joined, where the reference CA records it.
func nameOf(certificate *x509.Certificate) string {
	if units := certificate.Subject.OrganizationalUnit; len(units) > 0 {
		return units[0]
	}
	return "go"
}

// uriValues returns the VALUE of each URI dsdp:KIND:VALUE among the alternative names.
func uriValues(certificate *x509.Certificate, kind string) (values []string) {
	prefix := "dsdp:" + kind + ":"
	for _, uri := range certificate.URIs {
		if text := uri.String(); strings.HasPrefix(text, prefix) {
			values = append(values, text[len(prefix):])
		}
	}
	return values
}

// check performs the checks that TLS does not (T-2, T-3, T-4, N-2). An error is sent as a TLS alert
// (T-8).
func (i *Identity) check(state tls.ConnectionState) error {
	if state.NegotiatedProtocol != alpn {
		return fmt.Errorf("the protocol %q was chosen (T-2)", state.NegotiatedProtocol)
	}
	return identity.CheckCertificate(state.PeerCertificates[0], i.authority)
}

// peerOf returns the peer's node id, as authenticated by the handshake (T-6).
func peerOf(connection *tls.Conn) []byte {
	id := sha256.Sum256(connection.ConnectionState().PeerCertificates[0].RawSubjectPublicKeyInfo)
	return id[:]
}

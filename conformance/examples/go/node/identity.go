package node

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"time"

	"example.org/dsdp/identity"
)

const alpn = "dsdp/1"

// Identity is a node's certificate and key, and its cluster's certificate authority.
type Identity struct {
	NodeID    []byte
	Cluster   []byte
	Peers     []string // the addresses that Join found
	expires   time.Time
	authority *x509.Certificate
	settings  tls.Config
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
	i := &Identity{expires: own.NotAfter}
	if i.authority, err = x509.ParseCertificate(block.Bytes); err != nil {
		return nil, err
	}
	if i.NodeID, err = identity.NodeID(own.RawSubjectPublicKeyInfo); err != nil {
		return nil, err
	}
	i.Cluster = identity.ClusterID(i.authority)
	pool := x509.NewCertPool()
	pool.AddCert(i.authority)
	i.settings = tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, NextProtos: []string{alpn},
		RootCAs: pool, ClientCAs: pool, ClientAuth: tls.RequireAndVerifyClientCert, ServerName: "dsdp.internal",
		SessionTicketsDisabled: true, VerifyConnection: i.check,
	}
	return i, nil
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

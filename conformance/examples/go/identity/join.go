package identity

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"

	"example.org/dsdp/wire"
)

const (
	tokenPrefix = "dsdp-join-1-"
	joinContext = "dsdp-join/1"
)

// Token is a join token (J-1).
type Token struct {
	Cluster   []byte
	Authority []byte
	SecretID  []byte
	Secret    []byte
	Expires   uint64
	Addresses []string
}

func checkAddress(address string) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return fmt.Errorf("address %q: %w (J-1)", address, err)
	}
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil || number == 0 || strconv.FormatUint(number, 10) != port || host == "" || len(address) > 255 {
		return fmt.Errorf("address %q (J-1)", address)
	}
	for _, character := range []byte(address) {
		if character <= ' ' || character > '~' {
			return fmt.Errorf("address %q is not ASCII (J-1)", address)
		}
	}
	return nil
}

// Text returns the token in the form that users copy between machines.
func (t *Token) Text() (string, error) {
	if len(t.Addresses) == 0 || len(t.Addresses) > 255 {
		return "", fmt.Errorf("a token with %d addresses (J-1)", len(t.Addresses))
	}
	data := bytes.Join([][]byte{t.Cluster, t.Authority, t.SecretID, t.Secret}, nil)
	data = append(binary.BigEndian.AppendUint64(data, t.Expires), byte(len(t.Addresses)))
	for _, address := range t.Addresses {
		if err := checkAddress(address); err != nil {
			return "", err
		}
		data = append(append(data, byte(len(address))), address...)
	}
	return tokenPrefix + Checked(data), nil
}

// ReadToken parses the text form of a token.
func ReadToken(text string) (*Token, error) {
	text = strings.ToLower(strings.Join(strings.Fields(text), ""))
	if !strings.HasPrefix(text, tokenPrefix) {
		return nil, fmt.Errorf("a token begins with %s (J-1)", tokenPrefix)
	}
	data, err := ReadChecked(strings.TrimPrefix(text, tokenPrefix))
	if err != nil {
		return nil, err
	}
	broken := errors.New("a token of another length than its parts (J-1)")
	if len(data) < 81 {
		return nil, broken
	}
	t := &Token{Cluster: data[:16], Authority: data[16:48], SecretID: data[48:56], Secret: data[56:72],
		Expires: binary.BigEndian.Uint64(data[72:80])}
	count, data := int(data[80]), data[81:]
	for ; count > 0; count-- {
		if len(data) == 0 || len(data) < 1+int(data[0]) {
			return nil, broken
		}
		address := string(data[1 : 1+int(data[0])])
		if err := checkAddress(address); err != nil {
			return nil, err
		}
		t.Addresses, data = append(t.Addresses, address), data[1+int(data[0]):]
	}
	if len(data) > 0 || len(t.Addresses) == 0 {
		return nil, broken
	}
	return t, nil
}

var nodeName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,47}$`)

// CheckJoin validates a JOIN as a certificate authority with one unused token, and returns the
// joining node's id (J-4 to J-6, J-11).
func CheckJoin(m *wire.Join, secretID, secret []byte, expires, now uint64) ([]byte, *wire.Refusal) {
	refuse := func(clause, text string) ([]byte, *wire.Refusal) {
		return nil, wire.Refuse(wire.JoinRefused, clause, text)
	}
	if subtle.ConstantTimeCompare(m.SecretID, secretID)&subtle.ConstantTimeCompare(m.Secret, secret) != 1 {
		return refuse("J-4", "no such secret")
	}
	if now >= expires {
		return refuse("J-6", "the token has expired")
	}
	if !nodeName.MatchString(m.Name) {
		return refuse("J-5", "a node's name has 1 to 48 letters, digits, '.', '_' and '-'")
	}
	if !proves(m, m.PublicKey, m.Proof) {
		return refuse("J-5", "the proof is not by that key")
	}
	if (m.ClientKey == nil) != (m.ClientProof == nil) || m.ClientKey != nil && !proves(m, m.ClientKey, m.ClientProof) {
		return refuse("J-11", "the client's proof is not by that key")
	}
	id, _ := NodeID(m.PublicKey)
	return id, nil
}

func proves(m *wire.Join, key, proof []byte) bool {
	valid, err := Verify(key, joinContext, proofPayload(m, key), proof)
	return err == nil && valid
}

func proofPayload(m *wire.Join, key []byte) []byte {
	digest := sha256.Sum256(key)
	return bytes.Join([][]byte{m.SecretID, m.Secret, digest[:]}, nil)
}

// NewJoin returns the request to certify a key (J-5).
func NewJoin(token *Token, key *ecdsa.PrivateKey, name string) (*wire.Join, error) {
	spki, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	if err != nil {
		return nil, err
	}
	m := &wire.Join{SecretID: token.SecretID, Secret: token.Secret, PublicKey: spki, Name: name}
	m.Proof, err = Sign(key, joinContext, proofPayload(m, spki))
	return m, err
}

// ClusterID derives the cluster id from the certificate authority's key (T-3).
func ClusterID(authority *x509.Certificate) []byte {
	digest := sha256.Sum256(authority.RawSubjectPublicKeyInfo)
	return digest[:16]
}

// CheckJoined validates the JOINED response as the joining node (J-7).
func CheckJoined(m *wire.Joined, cluster, authorityDigest, spki []byte) error {
	authority, err := x509.ParseCertificate(m.Authority)
	if err != nil {
		return fmt.Errorf("the authority's certificate: %w (J-7)", err)
	}
	if digest := sha256.Sum256(authority.RawSubjectPublicKeyInfo); !bytes.Equal(digest[:], authorityDigest) {
		return errors.New("another authority than the token's (J-7)")
	}
	if id := ClusterID(authority); !bytes.Equal(m.Cluster, id) || !bytes.Equal(cluster, id) {
		return errors.New("the cluster id does not follow from the authority's key (J-7)")
	}
	node, err := x509.ParseCertificate(m.Certificate)
	if err != nil {
		return fmt.Errorf("the certificate: %w (J-7)", err)
	}
	if !bytes.Equal(node.RawSubjectPublicKeyInfo, spki) {
		return errors.New("a certificate for another key (J-7)")
	}
	return checkIssuer(node, authority)
}

func checkIssuer(node, authority *x509.Certificate) error {
	if err := node.CheckSignatureFrom(authority); err != nil {
		return fmt.Errorf("not issued by the authority: %w (T-3)", err)
	}
	return nil
}

// CheckCertificate validates a peer's certificate, except for its dates (T-3, T-4).
func CheckCertificate(node, authority *x509.Certificate) error {
	if err := checkIssuer(node, authority); err != nil {
		return err
	}
	if _, err := PublicKey(node.RawSubjectPublicKeyInfo); err != nil {
		return err
	}
	if !node.BasicConstraintsValid || node.IsCA || node.KeyUsage&x509.KeyUsageDigitalSignature == 0 {
		return errors.New("the certificate is not that of a node, by its constraints or key usage (T-4)")
	}
	sides := 0
	for _, usage := range node.ExtKeyUsage {
		if usage == x509.ExtKeyUsageServerAuth || usage == x509.ExtKeyUsageClientAuth {
			sides++
		}
	}
	if sides != 2 {
		return errors.New("the certificate is for one side of a connection alone (T-4)")
	}
	return nil
}

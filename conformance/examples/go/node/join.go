package node

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"example.org/dsdp/identity"
	"example.org/dsdp/wire"
)

const (
	joinALPN       = "dsdp-join/1"
	maxJoinPayload = 32768 // J-10
	maxPortOffset  = 2     // `dsdp up` accepts joins on its node's port, or on one of the next two.
)

// storedIdentity is the content of identity.json. Credentials are in PEM format.
type storedIdentity struct {
	Certificate string   `json:"certificate"`
	Key         string   `json:"key"`
	Authority   string   `json:"authority"`
	Peers       []string `json:"peers"`
}

// Join returns the identity stored in a directory. If it is missing or has expired, Join first
// joins the cluster under the given name (section 5). Otherwise the token may be empty.
func Join(directory, name, token string) (*Identity, error) {
	file := filepath.Join(directory, "identity.json")
	old, err := loadIdentity(file)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("cannot read %s: %w; fix it, or delete it and join again", file, err)
	}
	var parsed *identity.Token
	if token != "" {
		if parsed, err = identity.ReadToken(token); err != nil {
			return nil, err
		}
	}
	switch {
	case old != nil && parsed != nil && !bytes.Equal(old.Cluster, parsed.Cluster):
		return nil, fmt.Errorf("%s belongs to another cluster than the token; use another directory", file)
	case old != nil && time.Now().Before(old.expires):
		return old, nil
	case parsed == nil:
		return nil, fmt.Errorf("%s does not exist or has expired; pass a join token", file)
	}
	key, err := keyFor(old)
	if err != nil {
		return nil, err
	}
	if err := joinAndStore(file, name, parsed, key); err != nil {
		return nil, err
	}
	return loadIdentity(file)
}

// keyFor reuses the key of an expired identity, so that the node keeps its id (J-9).
func keyFor(old *Identity) (*ecdsa.PrivateKey, error) {
	if old != nil {
		if key, ok := old.settings.Certificates[0].PrivateKey.(*ecdsa.PrivateKey); ok {
			return key, nil
		}
	}
	return ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
}

func loadIdentity(file string) (*Identity, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var stored storedIdentity
	if err := json.Unmarshal(data, &stored); err != nil {
		return nil, err
	}
	return stored.parse()
}

func (s *storedIdentity) parse() (*Identity, error) {
	i, err := ReadIdentity([]byte(s.Certificate), []byte(s.Key), []byte(s.Authority))
	if err == nil {
		i.Peers = s.Peers
	}
	return i, err
}

func joinAndStore(file, name string, token *identity.Token, key *ecdsa.PrivateKey) error {
	// A token works once, so find out first whether the result can be stored.
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return err
	}
	temporary, err := os.CreateTemp(filepath.Dir(file), "identity")
	if err != nil {
		return err
	}
	defer os.Remove(temporary.Name())
	defer temporary.Close()
	stored, err := enroll(name, token, key)
	if err != nil {
		return err
	}
	for _, err := range []error{json.NewEncoder(temporary).Encode(stored), temporary.Sync(), temporary.Close()} {
		if err != nil {
			return err
		}
	}
	return os.Rename(temporary.Name(), file)
}

// enroll tries the token's addresses in order.
func enroll(name string, token *identity.Token, key *ecdsa.PrivateKey) (*storedIdentity, error) {
	request, err := identity.NewJoin(token, key, name)
	if err != nil {
		return nil, err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	encode := func(kind string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	}
	var failures []string
	for _, address := range token.Addresses {
		joined, err := requestCertificate(address, token, request)
		if err != nil {
			failures = append(failures, fmt.Sprintf("%s: %v", address, err))
			continue
		}
		stored := &storedIdentity{Certificate: encode("CERTIFICATE", joined.Certificate),
			Key: encode("PRIVATE KEY", private), Authority: encode("CERTIFICATE", joined.Authority)}
		own, err := stored.parse()
		if err == nil {
			stored.Peers = findNode(address, own)
		}
		return stored, err
	}
	return nil, fmt.Errorf("cannot join (%s); check the network, or use a new token", strings.Join(failures, "; "))
}

func requestCertificate(address string, token *identity.Token, request *wire.Join) (*wire.Joined, error) {
	// The token pins the server's key, which replaces the usual certificate check (J-3).
	settings := &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{joinALPN}, InsecureSkipVerify: true}
	settings.VerifyConnection = func(state tls.ConnectionState) error {
		digest := sha256.Sum256(state.PeerCertificates[0].RawSubjectPublicKeyInfo)
		if state.NegotiatedProtocol != joinALPN || !bytes.Equal(digest[:], token.Authority) {
			return errors.New("the server is not the token's certificate authority")
		}
		return nil
	}
	connection, err := tls.DialWithDialer(&net.Dialer{Timeout: handshakeTime}, "tcp", address, settings)
	if err != nil {
		return nil, err
	}
	defer connection.Close()
	if err := connection.SetDeadline(time.Now().Add(handshakeTime)); err != nil {
		return nil, err
	}
	if _, err := connection.Write(wire.Encode(0, request).Append(nil)); err != nil {
		return nil, err
	}
	joined, err := receiveJoined(connection)
	if err != nil {
		return nil, err
	}
	return joined, identity.CheckJoined(joined, token.Cluster, token.Authority, request.PublicKey)
}

func receiveJoined(connection net.Conn) (*wire.Joined, error) {
	splitter := wire.Splitter{Limit: maxJoinPayload}
	buffer := make([]byte, 4096)
	for {
		frame, complete, refusal := splitter.Next()
		if refusal != nil {
			return nil, refusal
		}
		if !complete {
			count, err := connection.Read(buffer)
			if count == 0 && err != nil {
				return nil, err
			}
			splitter.Add(buffer[:count])
			continue
		}
		message, refusal := wire.Decode(frame)
		if refusal != nil {
			return nil, refusal
		}
		switch m := message.(type) {
		case nil:
			continue
		case *wire.Error:
			return nil, fmt.Errorf("refused: %q", m.Text)
		case *wire.Joined:
			if frame.Channel == 0 {
				return m, nil
			}
		}
		return nil, fmt.Errorf("unexpected %s", wire.InfoOf(message).Name)
	}
}

// findNode returns the address of the node on the machine that issued the token, if it has one.
func findNode(joinAddress string, own *Identity) []string {
	host, text, _ := net.SplitHostPort(joinAddress) // ReadToken has validated it.
	port, _ := strconv.Atoi(text)
	for offset := 0; offset <= maxPortOffset && offset < port; offset++ {
		address := net.JoinHostPort(host, strconv.Itoa(port-offset))
		connection, err := tls.DialWithDialer(&net.Dialer{Timeout: handshakeTime}, "tcp", address, &own.settings)
		if err == nil {
			connection.Close()
			return []string{address}
		}
	}
	return nil
}

package node

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"

	"example.org/dsdp/identity"
	"example.org/dsdp/wire"
)

const (
	joinALPN       = "dsdp-join/1"
	maxJoinPayload = 32768 // J-10
)

// Join is JoinContext without cancellation.
func Join(directory, name, token string) (*Identity, error) {
	return JoinContext(context.Background(), directory, name, token)
}

// JoinContext returns the identity stored in a directory. It first joins the cluster under the given
// name if the token is new (section 5), and renews an expired certificate. Only the first call needs
// a token. If a new one fails but the stored identity works, Start reports that to Config.OnError.
func JoinContext(ctx context.Context, directory, name, token string) (*Identity, error) {
	file, err := filepath.Abs(filepath.Join(directory, "identity.json"))
	if err != nil {
		return nil, err
	}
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
	case old == nil && parsed == nil:
		return nil, fmt.Errorf("%s does not exist; pass a join token", file)
	// Programs are often restarted with the token that they have already spent.
	case old == nil || parsed != nil && old.stored.TokenID != hex.EncodeToString(parsed.SecretID):
		joined, err := joinAndStore(ctx, file, name, parsed, old)
		if err == nil || old == nil || ctx.Err() != nil {
			return joined, err
		}
		old.joinError = fmt.Errorf("using the stored identity: %w", err)
	}
	old.token = parsed
	if isValid(old.current) {
		return old, nil
	}
	if err = old.renewDirectly(ctx, nil); err == nil {
		return old, old.save()
	}
	if old.joinError != nil {
		err = fmt.Errorf("%w; with this token: %v", err, errors.Unwrap(old.joinError))
	}
	return nil, err
}

// keyFor reuses the key of a stored identity, so that the node keeps its id (J-9).
func keyFor(old *Identity) (*ecdsa.PrivateKey, error) {
	if old != nil {
		if key, ok := old.key.(*ecdsa.PrivateKey); ok {
			return key, nil
		}
	}
	return ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
}

func joinAndStore(ctx context.Context, file, name string, token *identity.Token, old *Identity) (*Identity, error) {
	// A token works once, so find out first whether the result can be stored.
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return nil, err
	}
	if err := replaceFile(file, func() (storedIdentity, error) { return enroll(ctx, name, token, old) }); err != nil {
		return nil, err
	}
	joined, err := loadIdentity(file)
	if err == nil {
		joined.token = token
	}
	return joined, err
}

// enroll tries the token's addresses in order.
func enroll(ctx context.Context, name string, token *identity.Token, old *Identity) (stored storedIdentity, err error) {
	if old != nil {
		stored = old.stored
	}
	key, err := keyFor(old)
	if err != nil {
		return stored, err
	}
	request, err := identity.NewJoin(token, key, name)
	if err != nil {
		return stored, err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return stored, err
	}
	var failures []string
	for _, address := range token.Addresses {
		joined, err := requestCertificate(ctx, address, token, request)
		if err == nil {
			stored.Certificate = encodePEM("CERTIFICATE", joined.Certificate)
			stored.Authority = encodePEM("CERTIFICATE", joined.Authority)
			stored.Key = encodePEM("PRIVATE KEY", private)
			stored.TokenID = hex.EncodeToString(token.SecretID)
			stored.Peers = mergeAddresses(nodeAddresses(joined, address, token), stored.Peers)
			return stored, nil
		}
		if ctx.Err() != nil {
			return stored, ctx.Err()
		}
		failures = append(failures, fmt.Sprintf("%s: %v", address, err))
	}
	return stored, fmt.Errorf("cannot join (%s); check the network, or use a new token", strings.Join(failures, "; "))
}

// nodeAddresses returns where to find the cluster after joining at an address (J-17).
func nodeAddresses(joined *wire.Joined, joinedAt string, token *identity.Token) []string {
	if joined.Addresses == nil {
		return token.Addresses
	}
	addresses := strings.Fields(*joined.Addresses)
	for i, address := range addresses {
		if address[0] == ':' {
			addresses[i] = joinedAt[:strings.LastIndex(joinedAt, ":")] + address
		}
	}
	return addresses
}

func requestCertificate(ctx context.Context, address string, token *identity.Token, request *wire.Join) (*wire.Joined, error) {
	// The token pins the server's key, which replaces the usual certificate check (J-3).
	settings := &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{joinALPN}, InsecureSkipVerify: true}
	settings.VerifyConnection = func(state tls.ConnectionState) error {
		digest := sha256.Sum256(state.PeerCertificates[0].RawSubjectPublicKeyInfo)
		if state.NegotiatedProtocol != joinALPN || !bytes.Equal(digest[:], token.Authority) {
			return errors.New("the server is not the token's certificate authority")
		}
		return nil
	}
	transport, err := connect(ctx, address)
	if err != nil {
		return nil, err
	}
	connection := tls.Client(transport, settings)
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	go func() {
		<-ctx.Done()
		connection.Close()
	}()
	if err := connection.HandshakeContext(ctx); err != nil {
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
			return nil, fmt.Errorf("%w: %q", ErrRefused, m.Text)
		case *wire.Joined:
			if frame.Channel == 0 {
				return m, nil
			}
		}
		return nil, fmt.Errorf("unexpected %s", wire.InfoOf(message).Name)
	}
}

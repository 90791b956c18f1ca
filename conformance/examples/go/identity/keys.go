package identity

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
)

// PublicKey reads a canonical SubjectPublicKeyInfo of a P-256 or Ed25519 key (N-2).
func PublicKey(spki []byte) (crypto.PublicKey, error) {
	key, err := x509.ParsePKIXPublicKey(spki)
	if err != nil {
		return nil, fmt.Errorf("no public key: %w (N-2)", err)
	}
	if _, isEd25519 := key.(ed25519.PublicKey); !isEd25519 {
		if p256, isECDSA := key.(*ecdsa.PublicKey); !isECDSA || p256.Curve != elliptic.P256() {
			return nil, errors.New("neither a P-256 nor an Ed25519 key (N-2)")
		}
	}
	if canonical, err := x509.MarshalPKIXPublicKey(key); err != nil || !bytes.Equal(canonical, spki) {
		return nil, errors.New("a key in another than the canonical encoding (N-2)")
	}
	return key, nil
}

// NodeID derives the node id from a public key (N-1).
func NodeID(spki []byte) ([]byte, error) {
	if _, err := PublicKey(spki); err != nil {
		return nil, err
	}
	id := sha256.Sum256(spki)
	return id[:], nil
}

// PrivateKey builds a P-256 key from its private scalar.
func PrivateKey(scalar []byte) *ecdsa.PrivateKey {
	key := &ecdsa.PrivateKey{D: new(big.Int).SetBytes(scalar)}
	key.Curve = elliptic.P256()
	key.X, key.Y = key.Curve.ScalarBaseMult(scalar)
	return key
}

// Statement returns the bytes to sign for the given purpose (N-6).
func Statement(context string, payload []byte) ([]byte, error) {
	if len(context) == 0 || len(context) > 255 {
		return nil, fmt.Errorf("a context of %d bytes (N-6)", len(context))
	}
	for _, character := range []byte(context) {
		if character > 127 {
			return nil, errors.New("a context that is not ASCII (N-6)")
		}
	}
	data := append([]byte("DSDP statement v1\x00"), byte(len(context)))
	return append(append(data, context...), payload...), nil
}

// Sign signs a statement (N-7).
func Sign(key *ecdsa.PrivateKey, context string, payload []byte) ([]byte, error) {
	statement, err := Statement(context, payload)
	if err != nil {
		return nil, err
	}
	digest := sha256.Sum256(statement)
	return ecdsa.SignASN1(rand.Reader, key, digest[:])
}

// Verify reports whether a signature is valid for the key and statement (N-7).
func Verify(spki []byte, context string, payload, signature []byte) (bool, error) {
	key, err := PublicKey(spki)
	if err != nil {
		return false, err
	}
	statement, err := Statement(context, payload)
	if err != nil {
		return false, err
	}
	if edwards, isEd25519 := key.(ed25519.PublicKey); isEd25519 {
		return ed25519.Verify(edwards, statement, signature), nil
	}
	digest := sha256.Sum256(statement)
	return ecdsa.VerifyASN1(key.(*ecdsa.PublicKey), digest[:], signature), nil
}

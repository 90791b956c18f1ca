// Package protocol implements sections 9 to 16 without I/O: it validates incoming messages and
// returns their effects.
package protocol

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"

	"example.org/dsdp/wire"
)

// Digest is the full digest of a prefix (S-PFX-1).
type Digest [32]byte

// Then returns the digest of the prefix with one more token.
func (d Digest) Then(token uint32) Digest {
	return sha256.Sum256(binary.BigEndian.AppendUint32(d[:], token))
}

// Short is the short form (S-PFX-4).
func (d Digest) Short() []byte {
	return d[:16]
}

// Is compares with a digest from the wire, full or short.
func (d Digest) Is(named []byte) bool {
	return len(named) >= 16 && bytes.Equal(d[:len(named)], named)
}

// Prefix is a token sequence with the digest of each of its prefixes.
type Prefix struct {
	tokens  wire.Tokens
	digests []Digest // of the first 0, 1, 2, ... tokens
}

// NewPrefix starts from the digest of the empty prefix.
func NewPrefix(empty Digest, tokens ...uint32) *Prefix {
	p := &Prefix{digests: []Digest{empty}}
	p.Append(tokens...)
	return p
}

// ContractPrefix returns a contract's prompt followed by the committed tokens (S-2).
func ContractPrefix(contract *wire.Contract, committed wire.Tokens) *Prefix {
	p := NewPrefix(sha256.Sum256(wire.EncodeRecord(contract)), contract.Prompt...)
	p.Append(committed...)
	return p
}

// Append adds tokens.
func (p *Prefix) Append(tokens ...uint32) {
	digest := p.Digest()
	for _, token := range tokens {
		digest = digest.Then(token)
		p.digests = append(p.digests, digest)
	}
	p.tokens = append(p.tokens, tokens...)
}

// Cut shortens the prefix to that many tokens.
func (p *Prefix) Cut(position uint64) {
	p.tokens, p.digests = p.tokens[:position], p.digests[:position+1]
}

// Position is the number of tokens (S-PFX-2).
func (p *Prefix) Position() uint64 {
	return uint64(len(p.tokens))
}

// Digest returns the digest of the whole prefix.
func (p *Prefix) Digest() Digest {
	return p.digests[len(p.digests)-1]
}

// Has reports whether the first `position` tokens have the given digest (S-PFX-3).
func (p *Prefix) Has(position uint64, digest []byte) bool {
	return position <= p.Position() && p.digests[position].Is(digest)
}

// At returns the digest of the first `position` tokens.
func (p *Prefix) At(position uint64) Digest {
	return p.digests[position]
}

// From returns the tokens from a position on, or none if the prefix is shorter.
func (p *Prefix) From(position uint64) wire.Tokens {
	if position >= p.Position() {
		return wire.Tokens{}
	}
	return append(wire.Tokens{}, p.tokens[position:]...)
}

// Ending returns the finish reason if the stream ends with token `last` at a length of `position`,
// and nil otherwise (S-9).
func Ending(contract *wire.Contract, position uint64, last uint32, maxContext uint64) *uint64 {
	made := int64(position) - int64(len(contract.Prompt))
	if made > 0 {
		for _, stop := range contract.StopTokens {
			if stop == last {
				return wire.Some[uint64](wire.FinishStopToken)
			}
		}
	}
	if made >= int64(contract.MaxTokens) {
		return wire.Some[uint64](wire.FinishLength)
	}
	if position >= maxContext {
		return wire.Some[uint64](wire.FinishContextFull)
	}
	return nil
}

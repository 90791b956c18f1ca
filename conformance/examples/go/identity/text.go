// Package identity implements node identities (section 4.2), joining a cluster (section 5) and
// discovery announcements (section 6).
package identity

import (
	"encoding/base32"
	"errors"
	"fmt"
	"strings"
)

const alphabet = "abcdefghijklmnopqrstuvwxyz234567"

var encoding = base32.NewEncoding(alphabet).WithPadding(base32.NoPadding)

// checkModulus is the modulus of the checksum (N-3).
const checkModulus = 1021

func checkCharacters(text string) string {
	sum := 0
	for i, character := range text {
		sum = (sum + (i+1)*strings.IndexRune(alphabet, character)) % checkModulus
	}
	return string([]byte{alphabet[sum>>5], alphabet[sum&31]})
}

// Checked encodes bytes as base32 with a checksum (N-3).
func Checked(data []byte) string {
	text := encoding.EncodeToString(data)
	return text + checkCharacters(text)
}

// ReadChecked decodes base32 with a checksum (N-4).
func ReadChecked(text string) ([]byte, error) {
	text = strings.ReplaceAll(strings.ToLower(strings.Join(strings.Fields(text), "")), "-", "")
	if len(text) < 2 {
		return nil, errors.New("too short for checked base32 (N-4)")
	}
	for _, character := range text {
		if !strings.ContainsRune(alphabet, character) {
			return nil, fmt.Errorf("%q is no character of checked base32 (N-4)", character)
		}
	}
	text, check := text[:len(text)-2], text[len(text)-2:]
	if checkCharacters(text) != check {
		return nil, errors.New("wrong check characters (N-4)")
	}
	data, err := encoding.DecodeString(text)
	if err != nil || encoding.EncodeToString(data) != text {
		return nil, errors.New("spare bits that are not zero, or an impossible length (N-4)")
	}
	return data, nil
}

// NodeIDText is the text form of a node id (N-3).
func NodeIDText(id []byte) string {
	text := Checked(id)
	var groups []string
	for ; len(text) > 0; text = text[6:] {
		groups = append(groups, text[:6])
	}
	return strings.Join(groups, "-")
}

// ReadNodeID reads the text form of a node id (N-4).
func ReadNodeID(text string) ([]byte, error) {
	id, err := ReadChecked(text)
	if err == nil && len(id) != 32 {
		return nil, fmt.Errorf("%d bytes, a node id has 32 (N-4)", len(id))
	}
	return id, err
}

package identity

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"example.org/dsdp/wire"
)

// maxTXT is the longest record that a receiver reads (DI-8).
const maxTXT = 1300

// Announcement is the content of a TXT record (section 6). It is unauthenticated (DI-10).
type Announcement struct {
	Versions []uint64
	NodeID   []byte
	Instance []byte
	Cluster  []byte
	Roles    []uint64 // unknown values are omitted
	Models   []string
	More     bool // the list of models is incomplete
}

var (
	instanceText = regexp.MustCompile(`^[0-9a-f]{16}$`)
	clusterText  = regexp.MustCompile(`^[0-9a-f]{32}$`)
)

// ReadTXT reads the strings of a TXT record. An error means that the announcement
// is ignored as a whole (DI-9).
func ReadTXT(strs [][]byte) (*Announcement, error) {
	values, length := map[string]string{}, 0
	for _, entry := range strs {
		length += 1 + len(entry)
		key, value, _ := strings.Cut(string(entry), "=")
		key = strings.ToLower(key)
		if _, twice := values[key]; !twice {
			values[key] = value
		}
	}
	if length > maxTXT {
		return nil, fmt.Errorf("a record of %d bytes (DI-8)", length)
	}
	a := &Announcement{Roles: []uint64{}, Models: []string{}}
	var err error
	a.Versions, err = numbers(values["v"], "-", 2)
	if err != nil || len(a.Versions) != 2 || a.Versions[0] == 0 || a.Versions[0] > a.Versions[1] {
		return nil, fmt.Errorf("v=%q (DI-4)", values["v"])
	}
	if a.NodeID, err = ReadNodeID(values["id"]); err != nil || len(values["id"]) != 54 {
		return nil, fmt.Errorf("id=%q (DI-5)", values["id"])
	}
	if !instanceText.MatchString(values["in"]) || !clusterText.MatchString(values["c"]) {
		return nil, fmt.Errorf("in=%q, c=%q (DI-5)", values["in"], values["c"])
	}
	a.Instance, _ = hex.DecodeString(values["in"])
	a.Cluster, _ = hex.DecodeString(values["c"])
	text, given := values["r"]
	if !given {
		return nil, fmt.Errorf("no r (DI-9)")
	}
	roles, err := numbers(text, ",", 16)
	if err != nil {
		return nil, fmt.Errorf("r=%q (DI-6)", text)
	}
	for _, role := range roles {
		if role >= uint64(wire.RoleClient) && role <= uint64(wire.RoleVoter) {
			a.Roles = append(a.Roles, role)
		}
	}
	return a, a.readModels(values["m"])
}

func (a *Announcement) readModels(text string) error {
	if !utf8.ValidString(text) || strings.IndexFunc(text, unicode.IsControl) >= 0 {
		return fmt.Errorf("m=%q (DI-7)", text)
	}
	if text == "" {
		return nil
	}
	a.Models = strings.Split(text, ",")
	if last := len(a.Models) - 1; a.Models[last] == "*" {
		a.Models, a.More = a.Models[:last], true
	}
	return nil
}

// numbers reads decimal numbers of 16 bits without leading zeros.
func numbers(text, separator string, most int) ([]uint64, error) {
	if text == "" {
		return nil, nil
	}
	parts := strings.Split(text, separator)
	if len(parts) > most {
		return nil, fmt.Errorf("%d numbers", len(parts))
	}
	values := make([]uint64, len(parts))
	for i, part := range parts {
		value, err := strconv.ParseUint(part, 10, 16)
		if err != nil || strconv.FormatUint(value, 10) != part {
			return nil, fmt.Errorf("%q is no number", part)
		}
		values[i] = value
	}
	return values, nil
}

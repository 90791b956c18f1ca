package wire

import "fmt"

// Code is an error code (20.11).
type Code uint64

// String returns the code's name in the specification.
func (c Code) String() string {
	if name, known := namesCode[c]; known {
		return name
	}
	return fmt.Sprintf("0x%04x", uint64(c))
}

// Role is a role number (20.4).
type Role uint64

// String returns the role's name in the specification.
func (r Role) String() string {
	if name, known := namesRole[r]; known {
		return name
	}
	return fmt.Sprintf("role %d", uint64(r))
}

// Refusal says why input from a peer was rejected. It is the content of an ERROR message (E-1); nil
// means success.
type Refusal struct {
	Code   Code
	Clause string
	Text   string
	// Connection is true if a clause makes this error close the whole connection, although its code
	// alone would close only the session's channel (E-2).
	Connection bool
	// Offset is the payload offset of the invalid byte, or -1 if unknown.
	Offset int
	// RetryMs is the suggested delay before a retry (E-8), or 0 for none.
	RetryMs uint64
}

// Refuse creates a refusal of the smallest scope that its code allows.
func Refuse(code Code, clause, format string, values ...any) *Refusal {
	return &Refusal{Code: code, Clause: clause, Text: fmt.Sprintf(format, values...), Offset: -1}
}

// Error returns code, clause and text in one line.
func (r *Refusal) Error() string {
	return fmt.Sprintf("%s (%s): %s", r.Code, r.Clause, r.Text)
}

// EndsConnection reports whether refusing a frame on this channel closes the connection (E-2).
func (r *Refusal) EndsConnection(channel uint32) bool {
	if channel == 0 || r.Connection {
		return true
	}
	switch r.Code {
	case MessageInvalid, MessageUnexpected, Flooded:
		return false
	}
	return r.Code < 0x0100
}

// at sets the payload offset of the error.
func (r *Refusal) at(offset int) *Refusal {
	r.Offset = offset
	return r
}

package wire

import "reflect"

// Tokens are token ids; on the wire three bytes each (B-9).
type Tokens []uint32

// Message is a pointer to one of the message structs of the registry.
type Message any

// Info is the registry entry of a message type (20.3).
type Info struct {
	Type      byte
	Name      string
	Plane     string
	Opens     bool
	Senders   []Role
	Receivers []Role
	sample    any
}

// New returns an empty message of that type.
func (i *Info) New() Message {
	return reflect.New(reflect.TypeOf(i.sample)).Interface()
}

var infoOf = map[reflect.Type]*Info{}

func init() {
	for _, info := range Messages {
		infoOf[reflect.TypeOf(info.sample)] = info
	}
}

// InfoOf returns the registry's row of a message.
func InfoOf(message Message) *Info {
	return infoOf[reflect.TypeOf(message).Elem()]
}

// Encode creates the frame of a message.
func Encode(channel uint32, message Message) Frame {
	return Frame{InfoOf(message).Type, channel, AppendItem(nil, pack(reflect.ValueOf(message).Elem()))}
}

// EncodeRecord returns the encoding of a record alone, such as a Contract (S-2).
func EncodeRecord(record any) []byte {
	return AppendItem(nil, pack(reflect.ValueOf(record).Elem()))
}

// Decode parses a frame and applies the checks that do not depend on connection state. It returns
// nil for an unknown odd type.
func Decode(frame Frame) (Message, *Refusal) {
	fields, refusal := ParseMap(frame.Payload)
	if refusal != nil {
		return nil, refusal
	}
	return Read(frame.Type, fields)
}

// Read builds a message from its payload map, or returns nil for an unknown odd type.
func Read(kind byte, fields Map) (Message, *Refusal) {
	info, known := Messages[kind]
	if !known {
		if kind%2 == 1 {
			return nil, nil
		}
		return nil, Refuse(MessageUnknown, "R-1", "message type %#02x is unknown", kind)
	}
	message := info.New()
	if refusal := unpack(fields, reflect.ValueOf(message).Elem()); refusal != nil {
		return nil, refusal
	}
	return message, check(message)
}

// Some returns a pointer to a value, for setting an optional field.
func Some[T any](value T) *T {
	return &value
}

// Or returns the value of an optional field, or a default if it is absent.
func Or[T any](field *T, otherwise T) T {
	if field == nil {
		return otherwise
	}
	return *field
}

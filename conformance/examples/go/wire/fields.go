package wire

import (
	"fmt"
	"reflect"
	"strings"
	"sync"
)

// column describes one message field of the specification, parsed from the struct tag
// `dsdp:"KEY,LOW..HIGH[,LOW..HIGH][,optional]"`. The bounds apply to a number or to a length; a
// list of numbers has both.
type column struct {
	index     int
	name      string
	key       uint64
	low, high uint64
	least     uint64
	most      uint64
	optional  bool
}

var tables sync.Map // reflect.Type to []column

func columns(kind reflect.Type) []column {
	if table, known := tables.Load(kind); known {
		return table.([]column)
	}
	table := make([]column, kind.NumField())
	for i := range table {
		field := kind.Field(i)
		parts := strings.Split(field.Tag.Get("dsdp"), ",")
		c := column{index: i, name: field.Name, optional: parts[len(parts)-1] == "optional"}
		if _, err := fmt.Sscanf(parts[0]+" "+parts[1], "%d %d..%d", &c.key, &c.low, &c.high); err != nil {
			panic(fmt.Sprintf("wire: field %s of %s: %v", field.Name, kind, err))
		}
		if field.Type == reflect.TypeOf([]uint64{}) {
			if _, err := fmt.Sscanf(parts[2], "%d..%d", &c.least, &c.most); err != nil {
				panic(fmt.Sprintf("wire: field %s of %s: %v", field.Name, kind, err))
			}
		}
		table[i] = c
	}
	tables.Store(kind, table)
	return table
}

// pack builds the CBOR map of a message or record, omitting nil fields.
func pack(record reflect.Value) Map {
	fields := Map{}
	for _, c := range columns(record.Type()) {
		value := record.Field(c.index)
		if c.optional && value.IsNil() {
			continue
		}
		fields = append(fields, Entry{c.key, packValue(value)})
	}
	return fields
}

func packValue(value reflect.Value) Item {
	switch field := value.Interface().(type) {
	case uint64:
		return field
	case []byte:
		return field
	case string:
		return field
	case Tokens:
		data := make([]byte, 0, 3*len(field))
		for _, token := range field {
			data = append(data, byte(token>>16), byte(token>>8), byte(token))
		}
		return data
	}
	switch value.Kind() {
	case reflect.Pointer:
		return packValue(value.Elem())
	case reflect.Struct:
		return pack(value)
	}
	items := make([]Item, value.Len())
	for i := range items {
		items[i] = packValue(value.Index(i))
	}
	return items
}

// unpack fills a message or record from its map.
func unpack(fields Map, record reflect.Value) *Refusal {
	table := columns(record.Type())
	next := 0
	missing := func(below uint64) *Refusal {
		for ; next < len(table) && table[next].key < below; next++ {
			if !table[next].optional {
				return Refuse(MessageInvalid, "R-4", "%s lacks field %d (%s)", record.Type().Name(), table[next].key, table[next].name)
			}
		}
		return nil
	}
	for _, entry := range fields {
		if refusal := missing(entry.Key); refusal != nil {
			return refusal
		}
		if next < len(table) && table[next].key == entry.Key {
			if problem := unpackValue(entry.Value, record.Field(table[next].index), table[next]); problem != nil {
				return problem
			}
			next++
			continue
		}
		// A receiver that ignored a contract key would compute a different initial digest d(0) (S-12).
		if kind := record.Type().Name(); kind == "Contract" || kind == "Sampling" {
			return Refuse(MessageInvalid, "S-12", "%s has the unknown key %d", kind, entry.Key)
		}
		if entry.Key%2 == 0 {
			return Refuse(MessageInvalid, "R-1", "%s has the unknown key %d", record.Type().Name(), entry.Key)
		}
	}
	return missing(1 << 63)
}

func unpackValue(item Item, target reflect.Value, c column) *Refusal {
	if target.Kind() == reflect.Pointer {
		target.Set(reflect.New(target.Type().Elem()))
		target = target.Elem()
	}
	wrong := Refuse(MessageInvalid, "R-5", "field %d (%s) is of another kind", c.key, c.name)
	within := func(value uint64, what string) *Refusal {
		if value < c.low || value > c.high {
			return Refuse(MessageInvalid, "R-5", "field %d (%s) has %s %d, bounds are %d to %d", c.key, c.name, what, value, c.low, c.high)
		}
		return nil
	}
	switch value := item.(type) {
	case uint64:
		if target.Kind() != reflect.Uint64 {
			return wrong
		}
		target.SetUint(value)
		return within(value, "the value")
	case string:
		if target.Kind() != reflect.String {
			return wrong
		}
		target.SetString(value)
		return within(uint64(len(value)), "the length")
	case []byte:
		switch target.Interface().(type) {
		case []byte:
			target.SetBytes(value)
			return within(uint64(len(value)), "the length")
		case Tokens:
			if len(value)%3 != 0 {
				return Refuse(MessageInvalid, "B-9", "field %d (%s) has %d bytes, no multiple of three", c.key, c.name, len(value))
			}
			tokens := make(Tokens, len(value)/3)
			for i := range tokens {
				tokens[i] = uint32(value[3*i])<<16 | uint32(value[3*i+1])<<8 | uint32(value[3*i+2])
			}
			target.Set(reflect.ValueOf(tokens))
			return within(uint64(len(tokens)), "the length")
		}
		return wrong
	case Map:
		if target.Kind() != reflect.Struct {
			return wrong
		}
		return unpack(value, target)
	case []Item:
		_, isTokens := target.Interface().(Tokens)
		if target.Kind() != reflect.Slice || target.Type().Elem().Kind() == reflect.Uint8 || isTokens {
			return wrong
		}
		if refusal := within(uint64(len(value)), "the length"); refusal != nil {
			return refusal
		}
		list := reflect.MakeSlice(target.Type(), len(value), len(value))
		element := column{name: c.name, key: c.key, low: c.least, high: c.most}
		for i, item := range value {
			if refusal := unpackValue(item, list.Index(i), element); refusal != nil {
				return refusal
			}
		}
		target.Set(list)
		return nil
	}
	return wrong
}

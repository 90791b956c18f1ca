package wire

import (
	"encoding/binary"
	"unicode/utf8"
)

// MaxDepth is the deepest nesting of maps and arrays (B-5).
const MaxDepth = 4

// Item is a CBOR item of one of the allowed types (B-2): uint64, []byte, string, []Item or Map.
type Item any

// Entry is a key of a map and its value.
type Entry struct {
	Key   uint64
	Value Item
}

// Map has its entries in ascending order of their keys (B-3).
type Map []Entry

const (
	majorUint = iota
	majorNegative
	majorBytes
	majorText
	majorArray
	majorMap
)

// AppendItem appends the item's canonical encoding (B-1) to data.
func AppendItem(data []byte, item Item) []byte {
	switch value := item.(type) {
	case uint64:
		return appendHead(data, majorUint, value)
	case []byte:
		return append(appendHead(data, majorBytes, uint64(len(value))), value...)
	case string:
		return append(appendHead(data, majorText, uint64(len(value))), value...)
	case []Item:
		data = appendHead(data, majorArray, uint64(len(value)))
		for _, element := range value {
			data = AppendItem(data, element)
		}
		return data
	case Map:
		data = appendHead(data, majorMap, uint64(len(value)))
		for _, entry := range value {
			data = AppendItem(appendHead(data, majorUint, entry.Key), entry.Value)
		}
		return data
	}
	panic("wire: no CBOR item of this kind is ever sent")
}

func appendHead(data []byte, major byte, value uint64) []byte {
	major <<= 5
	switch {
	case value < 24:
		return append(data, major|byte(value))
	case value < 1<<8:
		return append(data, major|24, byte(value))
	case value < 1<<16:
		return binary.BigEndian.AppendUint16(append(data, major|25), uint16(value))
	case value < 1<<32:
		return binary.BigEndian.AppendUint32(append(data, major|26), uint32(value))
	}
	return binary.BigEndian.AppendUint64(append(data, major|27), value)
}

// ParseItem parses exactly one canonically encoded item (B-1 to B-7).
func ParseItem(data []byte) (Item, *Refusal) {
	p := parser{data: data}
	item, refusal := p.item(0)
	if refusal == nil && p.offset < len(data) {
		refusal = p.malformed("B-6", p.offset, "%d bytes behind the item", len(data)-p.offset)
	}
	return item, refusal
}

// ParseMap reads a payload: one item, which is a map (B-8).
func ParseMap(payload []byte) (Map, *Refusal) {
	item, refusal := ParseItem(payload)
	if refusal != nil {
		return nil, refusal
	}
	fields, isMap := item.(Map)
	if !isMap {
		return nil, Refuse(CborMalformed, "B-8", "the payload is no map").at(0)
	}
	return fields, nil
}

type parser struct {
	data   []byte
	offset int
}

func (p *parser) malformed(clause string, at int, format string, values ...any) *Refusal {
	return Refuse(CborMalformed, clause, format, values...).at(at)
}

// head reads the first bytes of an item: its major type and its number.
func (p *parser) head() (byte, uint64, *Refusal) {
	start := p.offset
	if start >= len(p.data) {
		return 0, 0, p.malformed("B-1", start, "the payload ends where an item should begin")
	}
	major, info := p.data[start]>>5, p.data[start]&31
	p.offset++
	if major == majorNegative || major > majorMap {
		return 0, 0, p.malformed("B-2", start, "an item of major type %d, which never occurs", major)
	}
	if info < 24 {
		return major, uint64(info), nil
	}
	if info == 31 && major != majorUint {
		return 0, 0, Refuse(CborNotDeterministic, "B-4", "an indefinite length").at(start)
	}
	if info > 27 {
		return 0, 0, p.malformed("B-1", start, "additional information %d has no meaning", info)
	}
	size := 1 << (info - 24)
	if len(p.data)-p.offset < size {
		return 0, 0, p.malformed("B-1", start, "the payload ends within the head of an item")
	}
	var value uint64
	for _, digit := range p.data[p.offset : p.offset+size] {
		value = value<<8 | uint64(digit)
	}
	p.offset += size
	if shortest := len(appendHead(nil, major, value)); shortest != 1+size {
		return 0, 0, Refuse(CborNotDeterministic, "B-4", "%d in %d bytes, %d suffice", value, 1+size, shortest).at(start)
	}
	return major, value, nil
}

// item reads an item that is nested in `depth` maps and arrays.
func (p *parser) item(depth int) (Item, *Refusal) {
	start := p.offset
	major, value, refusal := p.head()
	if refusal != nil {
		return nil, refusal
	}
	left := uint64(len(p.data) - p.offset)
	switch major {
	case majorUint:
		return value, nil
	case majorBytes, majorText:
		if value > left {
			return nil, p.malformed("B-1", start, "a string of %d bytes, %d are left", value, left)
		}
		content := p.data[p.offset : p.offset+int(value)]
		p.offset += int(value)
		if major == majorBytes {
			return append([]byte{}, content...), nil
		}
		if !utf8.Valid(content) {
			return nil, p.malformed("B-7", start, "a text that is no UTF-8")
		}
		return string(content), nil
	}
	if depth == MaxDepth {
		return nil, p.malformed("B-5", start, "nested deeper than %d", MaxDepth)
	}
	if value > left {
		return nil, p.malformed("B-1", start, "%d elements in %d bytes", value, left)
	}
	if major == majorArray {
		return p.array(value, depth+1)
	}
	return p.entries(value, depth+1)
}

func (p *parser) array(count uint64, depth int) (Item, *Refusal) {
	items := []Item{}
	for ; count > 0; count-- {
		item, refusal := p.item(depth)
		if refusal != nil {
			return nil, refusal
		}
		items = append(items, item)
	}
	return items, nil
}

func (p *parser) entries(count uint64, depth int) (Item, *Refusal) {
	fields := Map{}
	for ; count > 0; count-- {
		start := p.offset
		major, key, refusal := p.head()
		if refusal != nil {
			return nil, refusal
		}
		if major != majorUint {
			return nil, p.malformed("B-3", start, "a map key of major type %d", major)
		}
		if last := len(fields) - 1; last >= 0 && key <= fields[last].Key {
			return nil, Refuse(CborNotDeterministic, "B-3", "key %d after key %d", key, fields[last].Key).at(start)
		}
		value, refusal := p.item(depth)
		if refusal != nil {
			return nil, refusal
		}
		fields = append(fields, Entry{key, value})
	}
	return fields, nil
}

package adapter

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"unicode"

	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// The adapter's JSON uses the field names of SPEC.md, hexadecimal for byte strings, and strings for
// integers above 2^53. Absent fields are omitted. Go structs, including messages, are converted to
// and from it field by field.

// maxExact is the largest integer that the adapter writes as a JSON number.
const maxExact = 1<<53 - 1

// snake returns a field's name in SPEC.md: VocabularySize becomes vocabulary_size.
func snake(name string) string {
	name = strings.ReplaceAll(name, "ID", "Id")
	var out strings.Builder
	for i, letter := range name {
		if i > 0 && unicode.IsUpper(letter) {
			out.WriteByte('_')
		}
		out.WriteRune(unicode.ToLower(letter))
	}
	return out.String()
}

// plain converts a value so that encoding/json writes it in the adapter's format.
func plain(value reflect.Value) any {
	switch known := value.Interface().(type) {
	case []byte:
		return hex.EncodeToString(known)
	case sampling.Row:
		row := make([][2]any, len(known))
		for i, logit := range known {
			row[i] = [2]any{logit.Token, fmt.Sprintf("%08x", math.Float32bits(logit.Value))}
		}
		return row
	}
	switch value.Kind() {
	case reflect.Uint64:
		if number := value.Uint(); number > maxExact {
			return strconv.FormatUint(number, 10)
		}
	case reflect.Pointer, reflect.Interface:
		if value.IsNil() {
			return nil
		}
		return plain(value.Elem())
	case reflect.Struct:
		fields := map[string]any{}
		for i := 0; i < value.NumField(); i++ {
			field := value.Field(i)
			if kind := field.Kind(); (kind == reflect.Pointer || kind == reflect.Slice || kind == reflect.Map) && field.IsNil() {
				continue
			}
			name, tagged := value.Type().Field(i).Tag.Lookup("json")
			if !tagged {
				name = snake(value.Type().Field(i).Name)
			}
			fields[name] = plain(field)
		}
		return fields
	case reflect.Map:
		entries := map[string]any{}
		for _, key := range value.MapKeys() {
			entries[key.String()] = plain(value.MapIndex(key))
		}
		return entries
	case reflect.Array:
		if value.Type().Elem().Kind() == reflect.Uint8 {
			data := make([]byte, value.Len())
			reflect.Copy(reflect.ValueOf(data), value)
			return hex.EncodeToString(data)
		}
		return list(value)
	case reflect.Slice:
		return list(value)
	}
	return value.Interface()
}

func list(value reflect.Value) []any {
	items := make([]any, value.Len())
	for i := range items {
		items[i] = plain(value.Index(i))
	}
	return items
}

// fill sets a Go value from request JSON that encoding/json decoded with UseNumber.
func fill(target reflect.Value, from any) error {
	wrong := fmt.Errorf("%v where %s is expected", from, target.Type())
	if _, isAny := target.Interface().(*any); isAny || target.Kind() == reflect.Interface {
		target.Set(reflect.ValueOf(from))
		return nil
	}
	switch value := from.(type) {
	case json.Number:
		return fillNumber(target, value.String())
	case bool:
		if target.Kind() == reflect.Pointer {
			target.Set(reflect.New(target.Type().Elem()))
			target = target.Elem()
		}
		if target.Kind() != reflect.Bool {
			return wrong
		}
		target.SetBool(value)
		return nil
	case string:
		return fillText(target, value)
	case []any:
		return fillList(target, value)
	case map[string]any:
		if target.Kind() == reflect.Pointer {
			target.Set(reflect.New(target.Type().Elem()))
			target = target.Elem()
		}
		if target.Kind() != reflect.Struct {
			return wrong
		}
		for i := 0; i < target.NumField(); i++ {
			name := snake(target.Type().Field(i).Name)
			if given, there := value[name]; there {
				if err := fill(target.Field(i), given); err != nil {
					return fmt.Errorf("%s: %w", name, err)
				}
			}
		}
		return nil
	}
	return wrong
}

func fillNumber(target reflect.Value, text string) error {
	if target.Kind() == reflect.Pointer {
		target.Set(reflect.New(target.Type().Elem()))
		target = target.Elem()
	}
	number, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return err
	}
	switch target.Kind() {
	case reflect.Uint8, reflect.Uint32, reflect.Uint64:
		target.SetUint(number)
	case reflect.Int:
		target.SetInt(int64(number))
	default:
		return fmt.Errorf("the number %s where %s is expected", text, target.Type())
	}
	return nil
}

func fillText(target reflect.Value, text string) error {
	switch target.Interface().(type) {
	case uint64, *uint64:
		return fillNumber(target, text)
	case *string:
		target.Set(reflect.ValueOf(&text))
		return nil
	case float32:
		number, err := strconv.ParseUint(text, 16, 32)
		target.SetFloat(float64(math.Float32frombits(uint32(number))))
		return err
	}
	switch {
	case target.Kind() == reflect.String:
		target.SetString(text)
		return nil
	case target.Kind() == reflect.Slice && target.Type().Elem().Kind() == reflect.Uint8:
		data, err := hex.DecodeString(text)
		target.SetBytes(data)
		return err
	case target.Kind() == reflect.Array:
		data, err := hex.DecodeString(text)
		reflect.Copy(target, reflect.ValueOf(data))
		return err
	}
	return fmt.Errorf("the text %q where %s is expected", text, target.Type())
}

func fillList(target reflect.Value, items []any) error {
	switch target.Kind() {
	case reflect.Slice:
		target.Set(reflect.MakeSlice(target.Type(), len(items), len(items)))
	case reflect.Struct: // a pair, such as a logit
		for i, item := range items {
			if err := fill(target.Field(i), item); err != nil {
				return err
			}
		}
		return nil
	case reflect.Array:
	default:
		return fmt.Errorf("a list where %s is expected", target.Type())
	}
	for i, item := range items {
		if err := fill(target.Index(i), item); err != nil {
			return err
		}
	}
	return nil
}

// Responses to "decode" represent CBOR items as {"uint": 7} and so on.
func plainItem(item wire.Item) any {
	switch value := item.(type) {
	case uint64:
		return map[string]any{"uint": plain(reflect.ValueOf(value))}
	case []byte:
		return map[string]any{"bytes": hex.EncodeToString(value)}
	case string:
		return map[string]any{"text": value}
	case []wire.Item:
		items := make([]any, len(value))
		for i, element := range value {
			items[i] = plainItem(element)
		}
		return map[string]any{"array": items}
	}
	entries := []any{}
	for _, entry := range item.(wire.Map) {
		entries = append(entries, []any{plain(reflect.ValueOf(entry.Key)), plainItem(entry.Value)})
	}
	return map[string]any{"map": entries}
}

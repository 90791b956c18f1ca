//go:build ignore

// Generate writes registry.go from the message table of the specification:
//
//	go run generate.go spec/registry.json registry.go
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"go/format"
	"log"
	"os"
	"sort"
	"strings"
)

type field struct {
	Key      int
	Name     string
	Optional bool
	Kind     string
	Record   string
	Min      uint64
	Max      uint64
	MinBytes uint64 `json:"min_bytes"`
	MaxBytes uint64 `json:"max_bytes"`
	MinItems uint64 `json:"min_items"`
	MaxItems uint64 `json:"max_items"`
}

type message struct {
	Name      string
	Type      int
	Plane     string
	Senders   []string
	Receivers []string
	Opens     bool
	Fields    []field
}

type registry struct {
	Messages       []message
	Records        map[string][]field
	Roles          map[string]int
	Features       map[string]int
	Errors         map[string]int
	Finish         map[string]int
	Methods        map[string]int
	CommitProfiles map[string]int `json:"commit_profiles"`
	DetachReasons  map[string]int `json:"detach_reasons"`
	DismissReasons map[string]int `json:"dismiss_reasons"`
}

// camel returns the Go name of NODE_ID and node_id: NodeID.
func camel(name string) string {
	var parts []string
	for _, part := range strings.Split(strings.ToLower(name), "_") {
		if part == "id" {
			part = "ID"
		}
		parts = append(parts, strings.ToUpper(part[:1])+part[1:])
	}
	return strings.Join(parts, "")
}

func record(out *bytes.Buffer, name string, fields []field) {
	fmt.Fprintf(out, "type %s struct {\n", name)
	for _, f := range fields {
		var kind string
		low, high := f.Min, f.Max
		switch f.Kind {
		case "uint":
			kind = "uint64"
		case "uints":
			// A list's first bounds apply to its length; the bounds of its elements follow.
			kind, low, high = "[]uint64", f.MinItems, f.MaxItems
		case "bstr":
			kind, low, high = "[]byte", f.MinBytes, f.MaxBytes
		case "tstr":
			kind, low, high = "string", f.MinBytes, f.MaxBytes
		case "tokens":
			kind, low, high = "Tokens", f.MinItems, f.MaxItems
		case "record":
			kind = f.Record
		case "records":
			kind, low, high = "[]"+f.Record, f.MinItems, f.MaxItems
		default:
			log.Fatalf("%s.%s has the unknown kind %q", name, f.Name, f.Kind)
		}
		tag := fmt.Sprintf("%d,%d..%d", f.Key, low, high)
		if f.Kind == "uints" {
			tag += fmt.Sprintf(",%d..%d", f.Min, f.Max)
		}
		if f.Optional {
			tag += ",optional"
			if kind == "uint64" || kind == "string" || kind == f.Record {
				kind = "*" + kind
			}
		}
		fmt.Fprintf(out, "%s %s `dsdp:%q`\n", camel(f.Name), kind, tag)
	}
	fmt.Fprint(out, "}\n\n")
}

func constants(out *bytes.Buffer, about, kind, prefix string, values map[string]int) {
	names := make([]string, 0, len(values))
	for name := range values {
		names = append(names, name)
	}
	sort.Slice(names, func(i, j int) bool { return values[names[i]] < values[names[j]] })
	fmt.Fprintf(out, "// %s\nconst (\n", about)
	for _, name := range names {
		fmt.Fprintf(out, "%s%s %s = %d\n", prefix, camel(name), kind, values[name])
	}
	fmt.Fprint(out, ")\n\n")
	if kind != "Code" && kind != "Role" {
		return
	}
	fmt.Fprintf(out, "var names%s = map[%s]string{\n", kind, kind)
	for _, name := range names {
		fmt.Fprintf(out, "%s%s: %q,\n", prefix, camel(name), name)
	}
	fmt.Fprint(out, "}\n\n")
}

func roles(names []string, all int) string {
	if len(names) == all {
		return "everyone"
	}
	list := make([]string, len(names))
	for i, name := range names {
		list[i] = "Role" + camel(name)
	}
	return "[]Role{" + strings.Join(list, ", ") + "}"
}

func main() {
	data, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var all registry
	if err := json.Unmarshal(data, &all); err != nil {
		log.Fatal(err)
	}
	var out bytes.Buffer
	fmt.Fprint(&out, "// Code generated from spec/registry.json by generate.go. DO NOT EDIT.\n\npackage wire\n\n")
	constants(&out, "Roles (20.4).", "Role", "Role", all.Roles)
	constants(&out, "Features (20.5).", "uint64", "Feature", all.Features)
	constants(&out, "Verification methods (20.6).", "uint64", "Method", all.Methods)
	constants(&out, "Commit profiles (20.7).", "uint64", "Profile", all.CommitProfiles)
	constants(&out, "Finish codes (20.8).", "uint64", "Finish", all.Finish)
	constants(&out, "Detach reasons (20.9).", "uint64", "Detach", all.DetachReasons)
	constants(&out, "Dismiss reasons (20.12).", "uint64", "Dismiss", all.DismissReasons)
	constants(&out, "Error codes (20.11).", "Code", "", all.Errors)

	names := make([]string, 0, len(all.Records))
	for name := range all.Records {
		names = append(names, name)
	}
	sort.Strings(names)
	for _, name := range names {
		fmt.Fprintf(&out, "// %s is the record of that name.\n", name)
		record(&out, name, all.Records[name])
	}
	for _, m := range all.Messages {
		fmt.Fprintf(&out, "// %s is the message %s.\n", camel(m.Name), m.Name)
		record(&out, camel(m.Name), m.Fields)
	}
	fmt.Fprint(&out, "var everyone = []Role{RoleClient, RoleLeader, RoleDrafter, RoleVerifier, RoleVoter}\n\n")
	fmt.Fprint(&out, "// Messages has every message type of 20.3.\nvar Messages = map[byte]*Info{\n")
	for _, m := range all.Messages {
		fmt.Fprintf(&out, "%#02x: {Type: %#02x, Name: %q, Plane: %q, Opens: %t,\nSenders: %s, Receivers: %s, sample: %s{}},\n",
			m.Type, m.Type, m.Name, m.Plane, m.Opens, roles(m.Senders, len(all.Roles)), roles(m.Receivers, len(all.Roles)), camel(m.Name))
	}
	fmt.Fprint(&out, "}\n")
	text, err := format.Source(out.Bytes())
	if err != nil {
		log.Fatalf("%v in\n%s", err, out.Bytes())
	}
	if err := os.WriteFile(os.Args[2], text, 0o644); err != nil {
		log.Fatal(err)
	}
}

package node

import (
	"bytes"
	"context"
	"net"
	"net/netip"
	"regexp"

	"example.org/dsdp/wire"
)

const maxAddresses = 64 // SEC-2

var webSocketAddress = regexp.MustCompile(`^ws(s?)(?:://|/)(.*)$`)

// connect dials HOST:PORT, wss://HOST:PORT, or a token's wss/HOST:PORT (W-5).
func connect(ctx context.Context, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, handshakeTime)
	defer cancel()
	if match := webSocketAddress.FindStringSubmatch(address); match != nil {
		return dialWebSocket(ctx, "http"+match[1]+"://"+match[2])
	}
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// usable reports whether an address from a peer's report names a single host from here too (PL-7).
func usable(address string, reporterIsLocal bool) bool {
	parsed, err := netip.ParseAddrPort(address)
	ip := parsed.Addr().Unmap()
	return err == nil && parsed.Port() != 0 && ip.Zone() == "" && !ip.IsUnspecified() && !ip.IsMulticast() &&
		(reporterIsLocal || !ip.IsLoopback())
}

func contains(list []string, item string) bool {
	for _, each := range list {
		if each == item {
			return true
		}
	}
	return false
}

// mergeAddresses concatenates lists without duplicates, and drops the last addresses beyond the limit.
func mergeAddresses(lists ...[]string) (merged []string) {
	for _, list := range lists {
		for _, address := range list {
			if len(merged) < maxAddresses && !contains(merged, address) {
				merged = append(merged, address)
			}
		}
	}
	return merged
}

// learn stores and dials the addresses in a peer's report.
func (n *Node) learn(l *link, report *wire.Addresses) {
	if report == nil || l.CertifiedRoles != nil { // PL-3
		return
	}
	var current []string
	for _, other := range n.links {
		if other.target != nil {
			current = append(current, other.target.address)
		}
	}
	owners := map[string][]byte{}
	for _, each := range append([]wire.Neighbour{{NodeID: l.Peer, Address: wire.Or(report.Own, "")}}, report.Neighbours...) {
		if !bytes.Equal(each.NodeID, l.Own) && usable(each.Address, l.local) {
			current = append(current, each.Address)
			owners[each.Address] = each.NodeID
		}
	}
	if n.Identity.addPeers(current) {
		n.save()
	}
	if !n.fixedPeers {
		n.dialAll(mergeAddresses(current, n.addresses))
		for address, owner := range owners {
			if t := n.targets[address]; t != nil {
				t.peer = owner
			}
		}
	}
}

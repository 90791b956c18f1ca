package node

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"example.org/dsdp/identity"
	"example.org/dsdp/wire"
)

const (
	renewalCheckInterval = time.Second // The wall clock can jump at any time.
	maxRenewalWindow     = 30 * 24 * time.Hour
	backdating           = 5 * time.Minute // The reference CA starts a certificate this long before it issues it.
	maxRenewalRetry      = time.Minute
	attemptsPerWindow    = 16
)

// renew keeps the certificate valid. It asks the peers in the first half of the renewal window
// (J-12), and after that also the CA directly.
func (n *Node) renew() {
	n.after(renewalCheckInterval, n.renew)
	certificate, now := n.Identity.certificate(), wallClock().Round(0)
	window := certificate.NotAfter.Sub(certificate.NotBefore)
	if window > backdating {
		window -= backdating
	}
	if window /= 2; window > maxRenewalWindow {
		window = maxRenewalWindow
	}
	remaining := certificate.NotAfter.Sub(now)
	if !isValid(certificate) {
		remaining = 0
	}
	if remaining > window {
		n.setProblem(aboutCertificate, nil)
		return
	}
	if waited := now.Sub(n.renewalAsked).Abs(); waited < maxRenewalRetry && waited < window/attemptsPerWindow {
		return
	}
	n.renewalAsked = now
	for _, l := range n.links {
		if l.Features.Has(wire.FeatureRenewal) {
			l.send(0, &wire.Renew{Name: nameOf(certificate), PublicKey: certificate.RawSubjectPublicKeyInfo})
		}
	}
	if remaining > window/2 || n.renewing {
		return
	}
	n.renewing = true
	go func(addresses []string) {
		err := n.Identity.renewDirectly(n.ctx, addresses)
		n.do(func() {
			n.renewing = false
			if err == nil {
				n.save()
			} else if n.Identity.certificate() == certificate {
				n.setProblem(aboutCertificate, err)
			}
		})
	}(n.addresses)
}

// renewDirectly renews without a link (J-16), or with a fleet's token (FL-2). Any known address
// could be the CA's.
func (i *Identity) renewDirectly(parent context.Context, addresses []string) error {
	old := i.certificate()
	pin := sha256.Sum256(i.authority.RawSubjectPublicKeyInfo)
	token := &identity.Token{Cluster: i.Cluster, Authority: pin[:], SecretID: make([]byte, 8), Secret: make([]byte, 16)}
	if i.token != nil && uriValues(old, "fleet") != nil {
		token = i.token
	}
	key, err := keyFor(i)
	if err != nil {
		return err
	}
	request, err := identity.NewJoin(token, key, nameOf(old))
	if err != nil {
		return err
	}
	if token != i.token {
		request.Certificate = old.Raw
	}
	ctx, cancel := context.WithCancel(parent)
	defer cancel()
	addresses = mergeAddresses(token.Addresses, addresses, i.snapshot().Peers)
	results := make(chan error, len(addresses))
	for _, address := range addresses {
		go func(address string) {
			joined, err := requestCertificate(ctx, address, token, request)
			if err == nil {
				i.adopt(joined.Certificate)
			}
			results <- err
		}(address)
	}
	reason := "the cluster's first machine cannot be reached"
	for range addresses {
		switch err := <-results; {
		case i.certificate() != old:
			return nil
		case parent.Err() != nil:
			return parent.Err()
		case err == nil:
			reason = "the new one is no better; check the clocks"
		case errors.Is(err, ErrRefused):
			reason = err.Error()
		}
	}
	state := ErrExpired
	if isValid(old) {
		state = ErrExpiring
	}
	return fmt.Errorf("%w (until %s), and renewal failed (%s); fix that, or pass a join token", state, old.NotAfter, reason)
}

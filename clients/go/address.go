package ticketing

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
)

const maxHostBytes = 253

var (
	addressFormat = regexp.MustCompile(`^(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+)):([0-9]+)$`)
	dnsLabel      = regexp.MustCompile(`^\w([\w-]{0,61}\w)?$`)
	broadcast     = netip.AddrFrom4([4]byte{255, 255, 255, 255})
)

// endpoint is an address in canonical form, so two spellings of one address are equal.
type endpoint struct {
	host string // a name in lower case, or an IP address without brackets
	port uint16
}

func parseAddress(address string) (endpoint, error) {
	address = strings.TrimSpace(address)
	if strings.Contains(address, "@") {
		return endpoint{}, errors.New("an address must be host:port, without a user or password")
	}
	invalid := func(reason string) (endpoint, error) {
		return endpoint{}, fmt.Errorf(
			"address %q: %s; write host:port, such as locks.example.com:5225, 10.0.0.1:5225 or [::1]:5225",
			redact(address), reason)
	}
	match := addressFormat.FindStringSubmatch(address)
	if match == nil {
		return invalid("expected one host and its port")
	}
	bracketed, name := match[1], strings.ToLower(match[2])
	port, err := strconv.ParseUint(match[3], 10, 16)
	if err != nil || port == 0 {
		return invalid("the port must be 1 to 65535")
	}
	if isDNSName(name) {
		return endpoint{name, uint16(port)}, nil
	}
	ip, err := netip.ParseAddr(bracketed + name)
	if err != nil || ip.Is6() != (bracketed != "") {
		return invalid("the host is neither a DNS name nor an IP address")
	}
	ip = ip.Unmap()
	if ip.IsMulticast() || ip == broadcast || (ip.Is6() && ip.IsLinkLocalUnicast()) {
		return invalid("a multicast, broadcast or link-local address names no single server")
	}
	return endpoint{ip.String(), uint16(port)}, nil
}

func isDNSName(name string) bool {
	name = strings.TrimSuffix(name, ".")
	if len(name) > maxHostBytes {
		return false
	}
	labels := strings.Split(name, ".")
	for _, label := range labels {
		if !dnsLabel.MatchString(label) {
			return false
		}
	}
	return strings.Trim(labels[len(labels)-1], "0123456789") != ""
}

func (e endpoint) isLoopback() bool { return e.host == "localhost" || net.ParseIP(e.host).IsLoopback() }

// tlsName is the name that the server's certificate must have.
func (e endpoint) tlsName() string { return strings.TrimSuffix(e.host, ".") }

func (e endpoint) String() string { return net.JoinHostPort(e.host, strconv.Itoa(int(e.port))) }

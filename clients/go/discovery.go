package ticketing

// This file decides which addresses to dial, and which link stands for each slot. The first links
// belong to the configured addresses, the seeds. Its methods require Client.mu.

import (
	"context"
	"slices"
	"time"
)

// linkOf returns the link that is up and serves a slot, preferring a seed, or nil.
func (c *Client) linkOf(slot byte) *link {
	return c.findLink(func(l *link) bool { return l.up && l.serves(slot) })
}

func (c *Client) findLink(matches func(*link) bool) *link {
	if index := slices.IndexFunc(c.links, matches); index >= 0 {
		return c.links[index]
	}
	return nil
}

// discover updates the links after a change of their states, terms or topologies.
func (c *Client) discover() {
	voters := c.mergeTopologies()
	var wanted []string
	isComplete := voters > 0
	for slot, address := range c.advertised {
		l := c.linkOf(byte(slot))
		if address != "" && (l == nil || !l.isSeed) {
			wanted = append(wanted, address)
		}
		isComplete = isComplete && (l != nil || slot >= voters)
	}
	var delay time.Duration
	for _, l := range slices.Clone(c.links) {
		l.wanted = (l.isSeed && !isComplete) || (!l.isSeed && slices.Contains(wanted, l.address))
		if l.isDrained() {
			c.retire(l)
		}
		if l.isSeed && !l.up && (!l.failed || l.negotiating) {
			delay = seedGrace // This seed may turn out to serve a wanted slot.
		}
	}
	for _, address := range wanted {
		isNew := c.findLink(func(l *link) bool { return l.address == address }) == nil
		if isNew && !c.stopped && len(c.links) < len(c.config.Connect)+maxDiscoveredLinks {
			c.addLink(newLink(address, false), delay)
		}
	}
	c.hurryReconnects()
}

// mergeTopologies believes the best-informed server about each slot, because a replaced node may not
// know that it is. It returns the number of slots, or 0 if that is unknown.
func (c *Client) mergeTopologies() (voters int) {
	var best [maxSlots][]uint64
	for _, l := range c.links {
		voters = max(voters, len(l.topology.addresses))
		for slot, address := range l.topology.addresses {
			rank := []uint64{l.term, l.topology.configIndex, bit(l.up), bit(address == l.topology.ownAddress)}
			if address != "" && slices.Compare(rank, best[slot]) > 0 {
				best[slot], c.advertised[slot] = rank, address
			}
		}
	}
	for _, l := range c.links {
		own := l.topology.ownAddress
		l.replaced = l.slot != slotUnknown && own != "" && c.advertised[l.slot] != "" && c.advertised[l.slot] != own
	}
	return voters
}

// hurryReconnects ends the backoff of the links that pending acquires may need.
func (c *Client) hurryReconnects() {
	for _, l := range c.links {
		if c.acquires > 0 && l.wanted && !l.up {
			l.wake()
		}
	}
}

func (c *Client) addLink(l *link, delay time.Duration) {
	ctx, stop := context.WithCancelCause(c.connections)
	l.stop, c.links = stop, append(c.links, l)
	c.goroutines.Add(1)
	go c.maintain(ctx, l, delay)
}

func (c *Client) retire(l *link) {
	l.retired, l.up = true, false
	c.links = slices.DeleteFunc(c.links, func(other *link) bool { return other == l })
	l.stop(errUnneeded)
}

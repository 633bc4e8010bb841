package ticketing

// This file applies replies to their calls. Its methods require Client.mu.

import (
	"cmp"
	"slices"
	"time"
)

// queuedCreditPerMS is slightly under a millisecond, because the server's clock may run fast.
const queuedCreditPerMS = 999 * time.Microsecond

func (c *Client) onFrame(l *link, r *reply) error {
	if r.slot != slotUnknown && (!c.config.isCluster() || int(r.slot) >= cmp.Or(len(l.topology.addresses), maxSlots)) {
		return wrap(errProtocol, "invalid leader slot %d", r.slot)
	}
	switch r.opcode {
	case replyPong, replyPlainLeader:
	case replyHello:
		if l.up || r.version != extensionVersion {
			return wrap(errProtocol, "invalid reply to Hello")
		}
		c.onLinkUp(l)
		c.onNotice(l, r.term, r.slot)
	case replyTopology:
		if !c.config.isCluster() && len(r.topology.addresses) > 0 {
			return wrap(errProtocol, "a single node lists slots")
		}
		l.topology = r.topology
		c.discover()
	case replyLeader:
		c.onNotice(l, r.term, r.slot)
	default:
		request := l.requests[r.requestID]
		if request == nil || !r.answers(request.call) {
			return wrap(errProtocol, "unexpected reply %q to request %d", r.opcode, r.requestID)
		}
		if r.opcode != replyQueued {
			delete(l.requests, r.requestID)
		}
		l.backoff = 0
		c.onReply(request, r)
	}
	return nil
}

func (c *Client) onReply(request *request, r *reply) {
	call := request.call
	isLatest := call.stage != stageEnded && call.attempt == request.attempt
	switch r.opcode {
	case replyQueued:
		if isLatest {
			c.onQueued(call, r)
		}
	case replyAcquired:
		if !isLatest {
			// Release by token, because Cancel would also release a later attempt's grant.
			c.startRelease(call.keys, r.token)
			return
		}
		call.token, call.clusterID = r.token, request.link.topology.clusterID
		call.validUntil = request.sentAt.Add(call.lease + time.Duration(r.queuedMS)*queuedCreditPerMS)
		c.untaken[call] = struct{}{}
		c.finish(call, nil)
	case replyReleased, replySetReleased, replyCanceled:
		// The success of any attempt completes a release or Cancel.
		if call.stage != stageEnded {
			call.outcome = Released
			c.finish(call, nil)
		}
	default:
		if r.isRedirect() && c.config.isCluster() && c.route() == request.link {
			c.fallback = c.links[(slices.Index(c.links, request.link)+1)%len(c.links)]
		}
		if r.code == codeNoLeader && request.notices == c.notices && c.linkOf(c.leader) == nil {
			c.leader = slotUnknown // The presumed leader is not just out of this client's reach.
		}
		if r.opcode == replyMoved {
			c.onLeaderHint(request.link, r.slot)
		}
		if call.sent == request {
			c.onFailure(request, r)
		}
	}
}

func (c *Client) onQueued(call *call, r *reply) {
	call.sequence, call.lastPause = cmp.Or(call.sequence, r.sequence), 0
	if call.watchesPosition {
		c.offerPosition(call, r.position)
	}
}

func (c *Client) onFailure(request *request, r *reply) {
	call := request.call
	call.sent = nil // This attempt needs no Cancel, unless it is marked as in doubt below.
	switch {
	case r.isRedirect():
		call.suspendCancelDeadline()
		c.retry(request)
	case r.opcode == replyTimedOut:
		c.fail(call, ErrTimedOut)
	case r.opcode == replyHeld:
		c.fail(call, ErrHeld)
	case r.opcode == replyBusy && call.isAcquire():
		c.fail(call, ErrOverloaded)
	case r.opcode == replyDismissed:
		c.fail(call, &DismissedError{call.keys[r.keyIndex], r.reason})
	case r.code == codeDenied:
		c.fail(call, ErrPermissionDenied)
	case r.opcode == replyError:
		c.fail(call, wrap(ErrInvalidArgument, "the server replied: %s", errorTexts[r.code]))
	case r.opcode == replyNotFound:
		call.outcome = NotCurrent
		if call.doubt != nil {
			call.outcome = NotCurrentAfterRetry
		}
		c.finish(call, nil)
	default: // Indeterminate, Stale, or Busy for a Cancel
		call.doubt = errServerUnsure
		// A single node that lost its state gives this reply to every resume.
		isFutile := call.isAcquire() && call.attempt > 1 && !c.config.isCluster()
		if c.mayRepeat(call) && !isFutile {
			c.retry(request)
		} else {
			c.giveUp(call, errServerUnsure)
		}
	}
}

package ticketing

// This file encodes and decodes the frames of docs/reference/client-protocol.md.

import (
	"encoding/binary"
	"strings"
	"time"
)

const (
	headerBytes      = 3
	extensionVersion = 2
	slotUnknown      = 255
	codeNotServing   = 3
	codeNoLeader     = 4
	codeOtherKeys    = 6
	codeDenied       = 8
	waitUnknown      = 1<<32 - 1
)

const (
	opHello      = 'h'
	opPing       = 'p'
	opAcquire    = 'a'
	opAcquireSet = 's'
	opCancel     = 'c'
	opRelease    = 'R'
	opReleaseSet = 'G'
	// These replace the opcode of an acquire or a release on the wire only.
	opAcquireModes = 'm'
	opDismiss      = 'd'
)

const (
	replyHello         = 'h'
	replyPong          = 'p'
	replyLeader        = 'l'
	replyPlainLeader   = 'L'
	replyQueued        = 'q'
	replyAcquired      = 'a'
	replyStale         = 'x'
	replyCanceled      = 'c'
	replyReleased      = 'R'
	replySetReleased   = 'G'
	replyNotFound      = 'N'
	replyTimedOut      = 'T'
	replyHeld          = 'b'
	replyBusy          = 'B'
	replyMoved         = 'M'
	replyIndeterminate = 'I'
	replyError         = 'E'
	replyDismissed     = 'd'
	replyTopology      = 't'
)

var replyBodyBytes = map[byte]int{
	replyHello: 10, replyPong: 0, replyLeader: 9, replyPlainLeader: 1,
	replyQueued: 32, replyAcquired: 20, replyStale: 8, replyCanceled: 8,
	replyReleased: 8, replySetReleased: 8, replyNotFound: 8, replyTimedOut: 8,
	replyHeld: 8, replyBusy: 8, replyMoved: 9, replyIndeterminate: 8, replyError: 9,
}

var errorTexts = map[byte]string{
	1: "invalid key",
	2: "invalid lease",
	5: "invalid key set",
	6: "the token was granted for different keys",
	7: "invalid token",
	8: "permission denied",
}

var bigEndian = binary.BigEndian

// sequence orders a key's waiters across leaders. It is zero until the acquire has been queued.
type sequence [16]byte

// reply is a decoded frame. Its opcode determines which fields are set.
type reply struct {
	opcode, version, slot, code byte
	requestID, term, token      uint64
	queuedMS                    uint32
	position                    Position
	sequence                    sequence
	keyIndex                    byte
	reason                      string
	topology                    topology
}

// topology is a server's view of its cluster. An empty address is unknown.
type topology struct {
	clusterID   [16]byte
	configIndex uint64
	ownAddress  string
	addresses   []string // by slot
}

// dismissal selects keys of a release by their positions. The zero value selects none.
type dismissal struct {
	mask     uint16
	duration time.Duration // whole milliseconds
	reason   string        // empty to reopen the keys
}

func isValidLength(opcode byte, length int) bool {
	switch opcode {
	case replyDismissed:
		return length > 9 && length <= 9+MaxReasonBytes
	case replyTopology:
		return length >= 26 && length <= 24+(1+maxSlots)*(2+maxAddressBytes)
	}
	expected, known := replyBodyBytes[opcode]
	return known && length == expected
}

// parse reports whether the body is valid.
func (t *topology) parse(body []byte) bool {
	var addresses []string
	for rest := body[24:]; len(rest) > 0; {
		if len(rest) < 2 || int(bigEndian.Uint16(rest)) > min(len(rest)-2, maxAddressBytes) {
			return false
		}
		address := string(rest[2:][:bigEndian.Uint16(rest)])
		if strings.ContainsFunc(address, isUnprintable) {
			return false
		}
		addresses, rest = append(addresses, address), rest[2+len(address):]
	}
	*t = topology{[16]byte(body), bigEndian.Uint64(body[16:]), addresses[0], addresses[1:]}
	return len(t.addresses) <= maxSlots
}

// parseReply decodes the frame at the start of in. Its size is 0 if it is incomplete.
func parseReply(in []byte) (r reply, size int, err error) {
	if len(in) < headerBytes {
		return r, 0, nil
	}
	r = reply{opcode: in[0], slot: slotUnknown}
	length, body := int(bigEndian.Uint16(in[1:])), in[headerBytes:]
	if !isValidLength(r.opcode, length) {
		return r, 0, wrap(errProtocol, "invalid frame with opcode %q and %d bytes", r.opcode, length)
	}
	if len(body) < length {
		return r, 0, nil
	}
	switch r.opcode {
	case replyPong, replyPlainLeader:
	case replyHello:
		r.version, r.term, r.slot = body[0], bigEndian.Uint64(body[1:]), body[9]
	case replyLeader:
		r.term, r.slot = bigEndian.Uint64(body), body[8]
	case replyTopology:
		if !r.topology.parse(body[:length]) {
			return r, 0, wrap(errProtocol, "invalid topology")
		}
	default:
		r.requestID = bigEndian.Uint64(body)
		if !r.parseFields(body[8:length]) {
			return r, 0, wrap(errProtocol, "invalid field in a frame with opcode %q", r.opcode)
		}
	}
	return r, headerBytes + length, nil
}

// parseFields decodes the fields after the request id, and reports whether they are valid.
func (r *reply) parseFields(fields []byte) bool {
	switch r.opcode {
	case replyQueued:
		r.sequence, r.position.Ahead = sequence(fields), int(bigEndian.Uint32(fields[16:]))
		if waitMS := bigEndian.Uint32(fields[20:]); waitMS != waitUnknown {
			r.position.EstimatedWait, r.position.HasEstimate = time.Duration(waitMS)*time.Millisecond, true
		}
		return r.sequence != sequence{}
	case replyAcquired:
		r.token, r.queuedMS = bigEndian.Uint64(fields), bigEndian.Uint32(fields[8:])
		return r.token != 0
	case replyDismissed:
		r.keyIndex, r.reason = fields[0], string(fields[1:])
		return isValidReason(r.reason)
	case replyMoved:
		r.slot = fields[0]
	case replyError:
		r.code = fields[0]
		return r.isRedirect() || errorTexts[r.code] != ""
	}
	return true
}

func (r *reply) isRedirect() bool {
	return r.opcode == replyMoved || r.code == codeNotServing || r.code == codeNoLeader
}

// answers reports whether the reply is allowed for a call.
func (r *reply) answers(call *call) bool {
	request, isAcquire := call.opcode, call.isAcquire()
	switch r.opcode {
	case replyDismissed:
		return isAcquire && int(r.keyIndex) < len(call.keys)
	case replyQueued, replyAcquired, replyStale, replyTimedOut, replyHeld:
		return isAcquire
	case replyBusy:
		return isAcquire || request == opCancel
	case replyNotFound:
		return request == opRelease || request == opReleaseSet
	case replyReleased, replySetReleased, replyCanceled:
		return r.opcode == request
	}
	return true
}

func appendHello(out []byte, clientID [16]byte, name string) []byte {
	out = bigEndian.AppendUint16(append(out, opHello), uint16(1+len(clientID)+len(name)))
	out = append(out, extensionVersion)
	out = append(out, clientID[:]...)
	return append(out, name...)
}

func appendPing(out []byte) []byte { return append(out, opPing, 0, 0) }

func appendRequest(out []byte, requestID uint64, call *call, now time.Time) []byte {
	start := len(out)
	out = bigEndian.AppendUint64(append(out, call.opcode, 0, 0), requestID)
	switch call.opcode {
	case opAcquire, opAcquireSet:
		out = bigEndian.AppendUint64(out, call.id)
		out = bigEndian.AppendUint32(out, call.attempt)
		out = append(out, call.sequence[:]...)
		out = bigEndian.AppendUint32(out, waitMS(call.waitUntil, now))
		out = append(out, byte(call.lease/time.Second))
	case opRelease, opReleaseSet:
		out = bigEndian.AppendUint64(out, call.token)
	case opCancel:
		out = bigEndian.AppendUint64(out, call.acquireID)
	}
	switch {
	case call.modes != nil:
		out[start] = opAcquireModes
		flags := bit(call.dismissible) | bit(call.watchesPosition)<<1
		out = appendKeyList(append(out, byte(flags)), call.keys)
		for _, mode := range call.modes {
			out = bigEndian.AppendUint16(out, mode.maxHolders())
		}
	case call.dismissal.mask != 0:
		out[start] = opDismiss
		out = bigEndian.AppendUint16(out, call.dismissal.mask)
		out = bigEndian.AppendUint16(out, uint16(call.dismissal.duration.Milliseconds()))
		out = append(out, byte(len(call.dismissal.reason)))
		out = appendKeyList(append(out, call.dismissal.reason...), call.keys)
	case len(call.keys) == 1:
		out = append(out, call.keys[0]...)
	default:
		out = appendKeyList(out, call.keys)
	}
	bigEndian.PutUint16(out[start+1:], uint16(len(out)-start-headerBytes))
	return out
}

func (m Mode) maxHolders() uint16 {
	if m.shared {
		return 0
	}
	return uint16(m.others + 1)
}

func bit(isSet bool) uint64 {
	if isSet {
		return 1
	}
	return 0
}

func appendKeyList(out []byte, keys []string) []byte {
	out = append(out, byte(len(keys)))
	for _, key := range keys {
		out = append(append(out, byte(len(key))), key...)
	}
	return out
}

// waitMS rounds the remaining wait up. An elapsed wait gives 1, because 0 would turn TimedOut into
// Held.
func waitMS(until, now time.Time) uint32 {
	if until.IsZero() {
		return 0
	}
	return uint32(max((until.Sub(now) + time.Millisecond - 1).Milliseconds(), 1))
}

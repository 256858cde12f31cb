package main

// Dial backoff, heartbeats and timeouts. This file mirrors souverix/node/link/dialling.py and link.py:
// keep them in sync. The constants come from those modules, and are not duplicated here.

import (
	"log"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

func constant(name string) float64 {
	value, ok := setup.Constants[name]
	if !ok {
		log.Fatalf("the agent has no constant %s any more: timers.go must follow it", name)
	}
	return value
}

func seconds(value float64) time.Duration { return time.Duration(value * float64(time.Second)) }

// handshakeTimeout is how long a node waits for the challenge and the welcome.
func handshakeTimeout() time.Duration { return seconds(constant("HANDSHAKE_TIMEOUT_S")) }

// timing is a Welcome or a HeartbeatTiming.
type timing interface {
	GetHeartbeatInterval() *durationpb.Duration
	GetSilenceLimit() *durationpb.Duration
}

// timersOf returns the heartbeat interval, and the timeout after which a node closes a silent link.
func timersOf(timers timing) (heartbeat, silence time.Duration) {
	limitS := min(max(timers.GetSilenceLimit().AsDuration().Seconds(), constant("MIN_SILENCE_LIMIT_S")), constant("MAX_SILENCE_LIMIT_S"))
	heartbeatS := min(timers.GetHeartbeatInterval().AsDuration().Seconds(), limitS*constant("MAX_HEARTBEAT_FRACTION"))
	return seconds(max(heartbeatS, constant("MIN_HEARTBEAT_S"))), seconds(limitS)
}

// dialPlan is the agent's DialPlan.
type dialPlan struct {
	position, failedRounds int
	spreadS                float64
	pauseUntil             time.Time
	closedUntil            map[string]time.Time
}

// next returns the address that may be dialled soonest, and when.
func (p *dialPlan) next() (address string, notBefore time.Time) {
	all := *addresses.Load()
	for step := range all {
		each := all[(p.position+step)%len(all)]
		opens := p.pauseUntil
		if p.closedUntil[each].After(opens) {
			opens = p.closedUntil[each]
		}
		if step == 0 || opens.Before(notBefore) {
			address, notBefore = each, opens
		}
	}
	return
}

// ended chooses the backoff after a closed link or a failed dial.
func (p *dialPlan) ended(address string, l *link) {
	now := time.Now()
	steady := l.welcome != nil && now.Sub(l.welcomed).Seconds() >= constant("MIN_STABLE_LINK_S")
	if l.welcome != nil {
		p.spreadS = min(l.welcome.ReturnSpread.AsDuration().Seconds(), constant("MAX_SPREAD_S"))
	}
	if steady {
		p.failedRounds = 0
	}
	all := *addresses.Load()
	p.position = slices.Index(all, address) + 1
	roundOver := p.position%len(all) == 0
	pauseS := constant("NEXT_ADDRESS_PAUSE_S")
	if roundOver {
		pauseS = min(constant("INITIAL_BACKOFF_S")*math.Exp2(float64(p.failedRounds)), constant("MAX_BACKOFF_S"))
		p.failedRounds++
	}
	pauseS *= rand.Float64()
	if retryAfter := l.goodbye.GetRetryAfter(); retryAfter != nil {
		askedS := min(retryAfter.AsDuration().Seconds(), constant("MAX_RETRY_AFTER_S"))
		p.closedUntil[address] = now.Add(seconds(askedS * (1 + constant("RETRY_AFTER_JITTER")*rand.Float64())))
	} else if steady || roundOver {
		pauseS += p.spreadS * rand.Float64()
	}
	p.pauseUntil = now.Add(seconds(pauseS))
}

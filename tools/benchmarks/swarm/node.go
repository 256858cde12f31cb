package main

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"
	agent "souverix.tools/swarm/generated/agent"
	api "souverix.tools/swarm/generated/v1"
)

// A node's description from nodes.py. Messages are serialized.
type description struct {
	ID, Source, Instance                   string
	Identity                               []byte // key and certificates in PEM
	Hello, EncryptionKey, State, Inventory []byte
}

// A node, with the agent state that survives reconnects.
type node struct {
	description
	key         ed25519.PrivateKey
	certificate tls.Certificate
	boot        time.Time
	stop        context.CancelFunc
	heartbeatMs atomic.Int64

	sync.Mutex         // guards the fields below, and the link
	link         *link // nil unless the node is live
	fence        *agent.Fence
	backlog      []*agent.Report
	acknowledged uint64
	results      map[string]*agent.CommandResult // by command
	unsettled    map[string]bool                 // commands whose result is not acknowledged
}

func newNode(d description) *node {
	_, key, _ := ed25519.GenerateKey(nil)
	return &node{
		description: d,
		key:         key,
		certificate: must(tls.X509KeyPair(d.Identity, d.Identity)),
		boot:        time.Now().Add(-rand.N(100 * 24 * time.Hour)),
		results:     map[string]*agent.CommandResult{},
		unsettled:   map[string]bool{},
	}
}

func parsed[M proto.Message](raw []byte, into M) M { return must(into, proto.Unmarshal(raw, into)) }

// now has the precision of the agent's clock.
func now() *timestamppb.Timestamp { return timestamppb.New(time.Now().Truncate(time.Microsecond)) }

// run redials until ctx is done. onLive is called whenever the node becomes live.
func (n *node) run(ctx context.Context, onLive func()) {
	plan := dialPlan{closedUntil: map[string]time.Time{}}
	for {
		address, notBefore := plan.next()
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(notBefore)):
		}
		l := &link{node: n, onLive: onLive}
		l.converse(ctx, address)
		plan.ended(address, l)
	}
}

// reportState reports new host and component measurements. One value is not a number, so that a zone
// sends every report upstream at once.
func (n *node) reportState() {
	state := parsed(n.State, &api.ActualState{})
	state.ReportTime = now()
	state.Runtime.Uptime = durationpb.New(time.Since(n.boot).Truncate(10 * time.Millisecond))
	state.Runtime.BatteryPct = new(40 + rand.Uint32N(61))
	state.Components[0].Values = map[string]string{
		"peer":          fmt.Sprintf("p%x", rand.Uint32()),
		"sessions":      fmt.Sprint(rand.IntN(5000)),
		"temperature_c": fmt.Sprintf("%.1f", 35+20*rand.Float64()),
	}
	n.report(&agent.Report{Body: &agent.Report_ActualState{ActualState: state}})
}

func (n *node) reportInventory() {
	inventory := parsed(n.Inventory, &api.Inventory{})
	inventory.ObserveTime, inventory.BootTime = now(), timestamppb.New(n.boot.Truncate(time.Second))
	n.report(&agent.Report{Body: &agent.Report_Inventory{Inventory: inventory}})
}

func (n *node) report(report *agent.Report) {
	n.Lock()
	defer n.Unlock()
	report.Sequence, report.Time = n.acknowledged+uint64(len(n.backlog))+1, now()
	n.backlog = append(n.backlog, report)
	count("reports", 1)
	if n.link != nil {
		n.link.sendReports()
	}
}

func (n *node) acknowledge(sequence uint64) {
	if sequence > n.acknowledged {
		count("acknowledged_reports", int(sequence-n.acknowledged))
		n.backlog, n.acknowledged = n.backlog[sequence-n.acknowledged:], sequence
	}
}

// resultOf answers a ping, which runs only once.
func (n *node) resultOf(command *agent.CommandFrame) *agent.CommandResult {
	count("commands", 1)
	result, isKnown := n.results[command.CommandId]
	if isKnown {
		count("repeated_commands", 1)
		return result
	}
	n.unsettled[command.CommandId] = true
	at := now().AsTime().Format(time.RFC3339Nano)
	output := map[string]any{"node": n.ID, "payload": command.Action.GetPing().GetPayload(), "receive_time": at, "answer_time": at}
	n.results[command.CommandId] = &agent.CommandResult{
		CommandId: command.CommandId,
		State:     api.DeliveryState_DELIVERY_STATE_SUCCEEDED,
		Output:    must(structpb.NewStruct(output)),
		Time:      now(),
	}
	return n.results[command.CommandId]
}

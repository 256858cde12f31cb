package main

import (
	"context"
	"crypto/ecdh"
	"crypto/rand"
	"log"
	"net"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	agent "souverix.tools/swarm/generated/agent"
)

const method = "/souverix.agent.v1.NodeLinkService/Connect"

// Fixed windows: like the agent, a node sends no pings to measure the path.
const windowBytes = 1 << 20

// Small buffers, because there are thousands of connections.
const bufferBytes = 4096

var began = time.Now()

// A node's stream, on a dedicated connection. Guarded by the node's lock.
type link struct {
	*node
	onLive       func()
	stream       grpc.ClientStream
	proofs       proofs
	silence      *time.Timer
	welcome      *agent.Welcome // nil until received
	timing       timing
	retimed      chan struct{}
	welcomed     time.Time
	confirmed    time.Time // when the controller itself was last asked to answer
	goodbye      *agent.LinkGoodbye
	rtt          *durationpb.Duration
	sentReports  uint64
	signedFrames uint64
	position     uint64 // the bytes for which receipts were requested
	burst        time.Time
	burstBytes   uint64
}

var turnstile sync.Mutex

// yieldToLiveNodes lets one handshake at a time into the scheduler's queue. Real nodes do not share a CPU, so live
// nodes' heartbeats must not queue behind thousands of handshakes.
func yieldToLiveNodes() {
	turnstile.Lock()
	defer turnstile.Unlock()
	runtime.Gosched()
}

// A connection whose first read, which receives the server's part of the TLS handshake, yields to live nodes.
type yieldingConnection struct {
	net.Conn
	first sync.Once
}

func (c *yieldingConnection) Read(into []byte) (int, error) {
	length, err := c.Conn.Read(into)
	c.first.Do(yieldToLiveNodes)
	return length, err
}

func dialTCP(ctx context.Context, address string) (net.Conn, error) {
	connection, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	yieldToLiveNodes()
	return &yieldingConnection{Conn: connection}, nil
}

// converse dials, and answers the controller until the stream ends.
func (l *link) converse(running context.Context, address string) {
	count("dials", 1)
	yieldToLiveNodes()
	connection := must(grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(credentials.NewTLS(clientTLS(l.certificate))), grpc.WithNoProxy(), grpc.WithContextDialer(dialTCP),
		grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: handshakeTimeout(), Backoff: backoff.DefaultConfig}),
		grpc.WithReadBufferSize(bufferBytes), grpc.WithWriteBufferSize(bufferBytes), grpc.WithDisableRetry(),
		grpc.WithStaticConnWindowSize(windowBytes), grpc.WithStaticStreamWindowSize(windowBytes)))
	defer connection.Close()
	ctx, cancel := context.WithCancel(running)
	defer cancel()
	l.silence = time.AfterFunc(handshakeTimeout(), cancel)
	defer l.silence.Stop()
	stream, err := connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return
	}
	l.Lock()
	defer l.Unlock()
	l.stream = stream
	l.sendHello()
	for l.goodbye == nil {
		frame := &agent.ConnectResponse{}
		l.Unlock()
		err := stream.RecvMsg(frame)
		l.Lock()
		if err != nil {
			break
		}
		l.receive(frame)
	}
	if l.node.link == l {
		l.node.link = nil
		count("live", -1)
		if running.Err() == nil {
			count("lost_links", 1)
		}
	}
}

func (l *link) receive(frame *agent.ConnectResponse) {
	if authenticated := frame.GetAuthenticated(); authenticated != nil {
		frame = l.proofs.open(authenticated)
	}
	if frame.Position != 0 {
		l.send(&agent.ConnectRequest{Kind: &agent.ConnectRequest_Receipt{Receipt: frame.Position}})
	}
	switch kind := frame.Kind.(type) {
	case *agent.ConnectResponse_Fragment:
		log.Fatalf("%s was sent a large frame, which the load generator cannot take", l.ID)
	case *agent.ConnectResponse_Challenge:
		l.silence.Reset(handshakeTimeout())
		proof := l.proof(frame.Fence.Controller, kind.Challenge.Nonce)
		l.send(&agent.ConnectRequest{Kind: &agent.ConnectRequest_Proof{Proof: proof}})
	case *agent.ConnectResponse_Welcome:
		l.fence, l.welcome, l.welcomed, l.confirmed = frame.Fence, kind.Welcome, time.Now(), time.Now()
		l.acknowledge(l.welcome.ReportsAcknowledged)
		l.timing, l.retimed = l.welcome, make(chan struct{}, 1)
		go l.beat()
		if !l.welcome.Locked {
			l.becomeLive()
		}
	case *agent.ConnectResponse_HeartbeatTiming:
		l.timing = kind.HeartbeatTiming
		select {
		case l.retimed <- struct{}{}:
		default:
		}
	case *agent.ConnectResponse_ReplayTurn:
		l.acknowledge(kind.ReplayTurn.FirstSequence - 1)
		chunk := l.replay(l.welcome.SessionToken)
		l.sentReports = l.acknowledged + uint64(len(chunk.Reports))
		l.sendSigned(&agent.ConnectRequest{Kind: &agent.ConnectRequest_ReplayChunk{ReplayChunk: chunk}})
	case *agent.ConnectResponse_LockReleased:
		l.becomeLive()
	case *agent.ConnectResponse_HeartbeatAck:
		count("heartbeats", 1)
		l.rtt = durationpb.New(time.Since(began) - time.Duration(kind.HeartbeatAck.PingMs)*time.Millisecond)
	case *agent.ConnectResponse_ReportAck:
		l.acknowledge(kind.ReportAck.Sequence)
		if l.node.link == l {
			l.sendReports()
		}
	case *agent.ConnectResponse_Command:
		l.sendResult(l.resultOf(kind.Command))
	case *agent.ConnectResponse_ResultAck:
		if l.unsettled[kind.ResultAck.CommandId] {
			delete(l.unsettled, kind.ResultAck.CommandId)
			count("acknowledged_results", 1)
		}
	case *agent.ConnectResponse_Goodbye:
		l.goodbye = kind.Goodbye
		if reason := l.goodbye.Reason; reason == agent.LinkEnd_LINK_END_IDENTITY || reason == agent.LinkEnd_LINK_END_UNKNOWN_NODE {
			log.Fatalf("%s was refused: %v", l.ID, l.goodbye)
		}
	case *agent.ConnectResponse_Isolated:
		log.Fatalf("%s was isolated: %v", l.ID, kind.Isolated)
	}
	if l.welcome != nil {
		_, silence := timersOf(l.timing)
		l.silence.Reset(silence)
	}
}

func (l *link) becomeLive() {
	if l.node.link == nil {
		count("live", 1)
	}
	l.node.link = l
	l.onLive()
	for command := range l.unsettled {
		l.sendResult(l.results[command])
	}
	l.sendReports()
}

// beat sends heartbeats until the stream ends.
func (l *link) beat() {
	for {
		l.Lock()
		heartbeat := &agent.AgentHeartbeat{
			PingMs:         uint64(time.Since(began).Milliseconds()),
			Rtt:            l.rtt,
			BacklogReports: uint64(len(l.backlog)),
		}
		if time.Since(l.confirmed).Seconds() >= constant("CONFIRMATION_INTERVAL_S") {
			l.confirmed, heartbeat.Nonce = time.Now(), make([]byte, int(constant("NONCE_BYTES")))
			rand.Read(heartbeat.Nonce)
		}
		l.send(&agent.ConnectRequest{Kind: &agent.ConnectRequest_Heartbeat{Heartbeat: heartbeat}})
		interval, _ := timersOf(l.timing)
		l.heartbeatMs.Store(interval.Milliseconds())
		l.Unlock()
		select {
		case <-l.stream.Context().Done():
			return
		case <-l.retimed:
		case <-time.After(interval):
		}
	}
}

func (l *link) sendHello() {
	l.proofs.ownKey = must(ecdh.X25519().GenerateKey(rand.Reader))
	hello := parsed(l.Hello, &agent.AgentHello{})
	hello.HighestFence, hello.Clock = l.fence, now()
	hello.PublicKey, hello.ExchangeKey = l.publicKey(), l.proofs.ownKey.PublicKey().Bytes()
	if len(l.backlog) > 0 {
		hello.BacklogReports, hello.OldestReport = uint64(len(l.backlog)), l.acknowledged+1
	}
	l.send(&agent.ConnectRequest{Kind: &agent.ConnectRequest_Hello{Hello: hello}})
}

func (l *link) sendReports() {
	l.sentReports = max(l.sentReports, l.acknowledged)
	for l.sentReports-l.acknowledged < uint64(min(len(l.backlog), int(constant("REPORT_WINDOW")))) {
		report := l.backlog[l.sentReports-l.acknowledged]
		l.sentReports++
		l.sendSigned(&agent.ConnectRequest{Kind: &agent.ConnectRequest_Report{Report: report}})
	}
}

func (l *link) sendResult(result *agent.CommandResult) {
	l.sendSigned(&agent.ConnectRequest{Kind: &agent.ConnectRequest_Result{Result: result}})
}

// sendSigned asks for receipts as souverix/transport/flow.py does on a new link. Its frames never fill the window.
func (l *link) sendSigned(frame *agent.ConnectRequest) {
	if time.Since(l.burst) > seconds(constant("BURST_S")) {
		l.burst, l.burstBytes = time.Now(), 0
	}
	l.burstBytes += uint64(proto.Size(frame))
	if float64(l.burstBytes) >= constant("RECEIPT_FRACTION")*constant("EFFICIENT_FRAGMENT_BYTES") {
		l.position, l.burstBytes = l.position+l.burstBytes, 0
		frame.Position = l.position
	}
	if l.welcome.Signed {
		l.signedFrames++
		frame = l.signed(frame, l.welcome.SessionToken, l.signedFrames)
	}
	l.send(frame)
}

// send ignores errors: converse detects a closed stream on its next read.
func (l *link) send(frame *agent.ConnectRequest) { _ = l.stream.SendMsg(frame) }

// The benchmark load generator: many lightweight nodes that speak the agent protocol
// (docs/design/node-protocol.md), each on its own connection with mutual TLS. It is not shipped.
//
// driver.py builds and controls it. Each command is a JSON object on standard input, and the response is the counters.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"io"
	"log"
	"maps"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// The first object on standard input.
var setup struct {
	ServerName string
	Roots      []byte             // in PEM
	Constants  map[string]float64 // the agent's link constants, by Python name
}

var roots = x509.NewCertPool()

// The addresses that all nodes dial.
var addresses atomic.Pointer[[]string]

type order struct {
	Verb         string
	Nodes        []description // for "add"
	Addresses    []string      // for "point_at"
	First, Count int           // the nodes to which the other verbs apply
	Reports      int           // the total number of reports, sent round-robin
	PerS         float64       // the rate of these reports; 0: no limit
	Window       int           // maximum connecting nodes or unacknowledged reports; 0: no limit
}

// Cumulative counters by name. driver.py documents them.
var counters = struct {
	sync.Mutex
	values map[string]int
}{values: map[string]int{}}

func count(name string, step int) {
	counters.Lock()
	defer counters.Unlock()
	counters.values[name] += step
}

func counted() map[string]int {
	counters.Lock()
	defer counters.Unlock()
	return maps.Clone(counters.values)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func clientTLS(certificate tls.Certificate) *tls.Config {
	return &tls.Config{Certificates: []tls.Certificate{certificate}, RootCAs: roots, ServerName: setup.ServerName}
}

// start connects the nodes. A window limits how many can be connecting at once.
func start(nodes []*node, window int) {
	if window == 0 {
		window = len(nodes)
	}
	places := make(chan struct{}, window)
	for _, n := range nodes {
		ctx, cancel := context.WithCancel(context.Background())
		n.stop = cancel
		go func() {
			places <- struct{}{}
			leave := sync.OnceFunc(func() { <-places })
			defer leave()
			n.run(ctx, leave)
		}()
	}
}

func report(nodes []*node, o order) {
	began := time.Now()
	for number := range o.Reports {
		if o.PerS > 0 {
			time.Sleep(time.Until(began.Add(seconds(float64(number) / o.PerS))))
		}
		for c := counted(); o.Window > 0 && c["reports"]-c["acknowledged_reports"] >= o.Window; c = counted() {
			time.Sleep(time.Millisecond)
		}
		nodes[number%len(nodes)].reportState()
	}
}

func main() {
	orders, answers := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	must(0, orders.Decode(&setup))
	roots.AppendCertsFromPEM(setup.Roots)
	var all []*node
	for {
		var o order
		if err := orders.Decode(&o); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		nodes := all[o.First : o.First+o.Count]
		switch o.Verb {
		case "add":
			for _, each := range o.Nodes {
				all = append(all, newNode(each))
			}
		case "point_at":
			addresses.Store(&o.Addresses)
		case "start":
			start(nodes, o.Window)
		case "stop":
			for _, n := range nodes {
				n.stop()
			}
		case "report_inventories":
			for _, n := range nodes {
				n.reportInventory()
			}
		case "report_states":
			go report(nodes, o)
		case "count":
		default:
			log.Fatalf("no such verb: %q", o.Verb)
		}
		answer := counted()
		for _, n := range all {
			answer["longest_heartbeat_ms"] = max(answer["longest_heartbeat_ms"], int(n.heartbeatMs.Load()))
		}
		must(0, answers.Encode(answer))
	}
}

// Ping pings a node and watches the result. "souverixctl config env" prints the environment variables.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	api "souverix.example/client/gen/souverix/v1"
)

func main() {
	address, certs, serverName := os.Getenv("ADDR"), os.Getenv("CERTS"), os.Getenv("SERVER_NAME")
	if len(os.Args) != 2 || address == "" || certs == "" || serverName == "" {
		log.Fatal("usage: ADDR=... CERTS=... SERVER_NAME=... ping NODE")
	}
	node := os.Args[1]

	identity := must(tls.LoadX509KeyPair(certs+"/identity.pem", certs+"/identity.pem"))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(certs + "/roots.pem")))
	config := &tls.Config{ServerName: serverName, RootCAs: roots, Certificates: []tls.Certificate{identity}}
	conn := must(grpc.NewClient(address, grpc.WithTransportCredentials(credentials.NewTLS(config))))
	defer conn.Close()

	ctx := context.Background()
	commands := api.NewCommandServiceClient(conn)
	issued := must(commands.IssueCommand(ctx, &api.IssueCommandRequest{
		Targets: &api.Targets{Nodes: []string{node}},
		Action:  &api.Action{Action: &api.Action_Ping{Ping: &api.Ping{}}},
	}))

	// The stream ends when the command has finished on every target.
	stream := must(commands.WatchDeliveries(ctx, &api.WatchDeliveriesRequest{Name: issued.Command.Name}))
	for {
		update, err := stream.Recv()
		if err == io.EOF {
			return
		}
		if delivery := must(update, err).GetChanged(); delivery != nil {
			fmt.Println(delivery.Node, delivery.State)
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

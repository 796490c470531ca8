// Writes each line of the input once, and reads the lines back. Arguments: one or more addresses.
package main

import (
	"bufio"
	"context"
	_ "embed"
	"fmt"
	"log"
	"os"
	"slices"
	"time"

	pb "example/log/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // Without this import, Go ignores the config's health checks.
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
)

//go:embed log/v1/service-config-idempotent.json
var serviceConfig string
var pings = keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second}
var retried = []codes.Code{codes.Unavailable, codes.Canceled, codes.Aborted,
	codes.FailedPrecondition, codes.DeadlineExceeded, codes.Internal}
var toLeader = metadata.AppendToOutgoingContext(context.Background(), "distlog-route", "leader")
var channel = connect()

func connect() *grpc.ClientConn {
	var addresses []resolver.Address
	for _, address := range os.Args[1:] {
		addresses = append(addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("nodes")
	nodes.InitialState(resolver.State{Addresses: addresses})
	channel, err := grpc.NewClient("nodes:///"+os.Args[1], grpc.WithResolvers(nodes),
		grpc.WithDefaultServiceConfig(serviceConfig), grpc.WithKeepaliveParams(pings),
		// gRPC retries no request above this size, which is 256 KiB by default.
		grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(64<<20)),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	return channel
}

// call tries again when gRPC has given up. On a new channel, a balancer can choose another node.
func call[Request, Response any](
	method func(pb.LogClient, context.Context, Request, ...grpc.CallOption) (Response, error),
	request Request,
) Response {
	for attempt := 1; ; attempt++ {
		response, err := method(pb.NewLogClient(channel), toLeader, request)
		if err == nil {
			return response
		}
		if attempt == 5 || !slices.Contains(retried, status.Code(err)) {
			log.Fatal(err)
		}
		channel.Close()
		channel = connect()
	}
}

func main() {
	// With a producer id and a sequence number, the leader deduplicates a retried request.
	producer := call(pb.LogClient.OpenProducer, &pb.OpenProducerRequest{})
	request := &pb.ProduceRequest{ProducerId: producer.ProducerId, ProducerEpoch: producer.Epoch}
	lines := bufio.NewScanner(os.Stdin)
	for ; lines.Scan(); request.Sequence++ {
		request.Record = lines.Bytes()
		offset := call(pb.LogClient.Produce, request).Offset
		stored := call(pb.LogClient.Consume, &pb.ConsumeRequest{Offset: offset})
		fmt.Println(offset, string(stored.Record))
	}
	if lines.Err() != nil {
		log.Fatal(lines.Err())
	}
}

// Writes each line of the input once, and reads the lines back. Arguments: one or more addresses.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"time"

	pb "example/log/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// NOT_LEADER; no leader, or no connection; OUTCOME_UNKNOWN; no answer; a proxy has cut the call.
var retried = []codes.Code{codes.FailedPrecondition, codes.Unavailable, codes.Aborted,
	codes.DeadlineExceeded, codes.Internal}
var toLeader = metadata.AppendToOutgoingContext(context.Background(), "distlog-route", "leader")
var channel *grpc.ClientConn

func connect(attempt int) {
	address := os.Args[1+attempt%(len(os.Args)-1)]
	var err error
	channel, err = grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
}

// call repeats a request on a new channel, so that a load balancer can choose another node.
func call[Request, Response any](
	method func(pb.LogClient, context.Context, Request, ...grpc.CallOption) (Response, error),
	request Request,
) Response {
	for attempt := 1; ; attempt++ {
		ctx, cancel := context.WithTimeout(toLeader, 5*time.Second)
		response, err := method(pb.NewLogClient(channel), ctx, request)
		cancel()
		if err == nil {
			return response
		}
		if attempt == 100 || !slices.Contains(retried, status.Code(err)) {
			log.Fatal(err)
		}
		time.Sleep(200 * time.Millisecond)
		channel.Close()
		connect(attempt)
	}
}

func main() {
	connect(0)
	// With a producer id and a sequence number, the leader recognises a repeated request.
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

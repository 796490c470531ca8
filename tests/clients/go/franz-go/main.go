// The commands of ../../test_clients.py with franz-go.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func connect(options ...kgo.Opt) *kgo.Client {
	login := scram.Auth{User: "alice", Pass: os.Args[2]}.AsSha512Mechanism()
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(os.Args[1]), kgo.SASL(login))...))
}

func main() {
	ctx, name := context.Background(), os.Args[3]
	switch os.Args[4] {
	case "create":
		must(kadm.NewClient(connect()).CreateTopic(ctx, 3, 3, nil, name))
	case "produce":
		codecs := map[string]kgo.CompressionCodec{"none": kgo.NoCompression(), "gzip": kgo.GzipCompression(),
			"snappy": kgo.SnappyCompression(), "lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression()}
		var records []*kgo.Record
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			records = append(records, kgo.KeyStringRecord(lines.Text(), lines.Text()))
		}
		client := connect(kgo.DefaultProduceTopic(name), kgo.ProducerBatchCompression(codecs[os.Args[5]]))
		check(client.ProduceSync(ctx, records...).FirstErr())
	case "transact":
		timeout := time.Duration(must(strconv.Atoi(os.Args[5]))) * time.Millisecond
		client := connect(kgo.DefaultProduceTopic(name), kgo.TransactionalID(name), kgo.TransactionTimeout(timeout),
			kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(100*time.Millisecond))
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			check(client.BeginTransaction())
			value := []byte(lines.Text())
			err := client.ProduceSync(ctx, &kgo.Record{Value: value}, &kgo.Record{Value: value, Partition: 1}).FirstErr()
			if lines.Text() == "pause" {
				time.Sleep(2 * timeout)
			}
			if err == nil {
				err = client.EndTransaction(ctx, kgo.TryCommit)
			}
			if err == nil {
				fmt.Println("committed")
				continue
			}
			log.Print(err)
			check(client.EndTransaction(ctx, kgo.TryAbort))
			fmt.Println("aborted")
		}
	case "consume":
		client := connect(kgo.ConsumerGroup(name), kgo.ConsumeTopics(name))
		for left := must(strconv.Atoi(os.Args[5])); left > 0; {
			fetches := client.PollFetches(ctx)
			check(fetches.Err())
			for _, record := range fetches.Records() {
				fmt.Println(string(record.Value))
				left--
			}
		}
		check(client.CommitUncommittedOffsets(ctx))
		client.Close()
	case "work":
		var failed atomic.Bool
		client := connect(kgo.ShareGroup(name), kgo.ConsumeTopics(name), kgo.ShareMaxRecords(10),
			kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
				if results.Error() != nil {
					failed.Store(true)
				}
			}))
		for {
			fetches := client.PollFetches(ctx)
			fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
			failed.Store(false)
			records := fetches.Records()
			for _, record := range records {
				fmt.Println("got", string(record.Value), record.DeliveryCount())
				if string(record.Value) == "bad" {
					record.Ack(kgo.AckReject)
				} else if string(record.Value) != "slow" {
					record.Ack(kgo.AckAccept)
				}
			}
			for _, record := range records {
				for step := 0; step < 10 && string(record.Value) == "slow"; step++ {
					record.Ack(kgo.AckRenew)
					check(client.FlushAcks(ctx))
					time.Sleep(500 * time.Millisecond)
				}
			}
			client.MarkAcks(kgo.AckAccept)
			check(client.FlushAcks(ctx))
			for _, record := range records {
				if !failed.Load() {
					fmt.Println("done", string(record.Value))
				}
			}
		}
	case "monitor":
		admin := kadm.NewClient(connect())
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			fmt.Println(must(admin.DescribeGroups(ctx, name))[name].State, must(admin.FetchOffsets(ctx, name))[name][0].At)
		}
	case "administer":
		admin := kadm.NewClient(connect())
		check(must(admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{{Name: "retention.ms", Value: &os.Args[5]}}, name))[0].Err)
		check(must(admin.UpdatePartitions(ctx, 4, name)).Error())
		for _, setting := range must(admin.DescribeTopicConfigs(ctx, name))[0].Configs {
			if setting.Key == "retention.ms" {
				fmt.Println(*setting.Value)
			}
		}
		for _, group := range must(admin.ListGroups(ctx)).Groups() {
			fmt.Println(group)
		}
	case "delete":
		must(kadm.NewClient(connect()).DeleteTopic(ctx, name))
	}
}

// Clients of franz-go and Sarama with their default settings.  ../clients.py explains the arguments and the output.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"
)

const interval = 500 * time.Millisecond

var value = []byte("a record")
var background = context.Background()

// The work of one client.
type job struct {
	role           string
	instance       int
	name           string
	addresses      []string
	topic          string
	partitionCount int32
}

func (j job) say(text any) {
	fmt.Printf("%s %d %s\n", j.role, j.instance, strings.ReplaceAll(fmt.Sprint(text), "\n", " "))
}

// Report progress in a partition, or an error.
func (j job) report(partition int32, err error) {
	if err == nil {
		j.say(partition)
	} else {
		j.say("error " + err.Error())
	}
}

func (j job) reportAll(err error) {
	for partition := range j.partitionCount {
		j.report(partition, err)
	}
}

func franzClient(j job, options ...kgo.Opt) *kgo.Client {
	options = append(options, kgo.SeedBrokers(j.addresses...), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	client, err := kgo.NewClient(options...)
	if err != nil {
		panic(err)
	}
	return client
}

func franzProducer(j job) error {
	client := franzClient(j)
	for ; ; time.Sleep(interval) {
		for partition := range j.partitionCount {
			record := &kgo.Record{Topic: j.topic, Partition: partition, Value: value}
			client.Produce(background, record, func(_ *kgo.Record, err error) { j.report(partition, err) })
		}
	}
}

func franzTransactor(j job) error {
	client := franzClient(j, kgo.TransactionalID(j.name))
	defer client.Close()
	for ; ; time.Sleep(interval) {
		if err := client.BeginTransaction(); err != nil {
			return err
		}
		var records []*kgo.Record
		for partition := range j.partitionCount {
			records = append(records, &kgo.Record{Topic: j.topic, Partition: partition, Value: value})
		}
		err := client.ProduceSync(background, records...).FirstErr()
		if err == nil {
			err = client.EndTransaction(background, kgo.TryCommit)
		}
		j.reportAll(err)
		if err != nil {
			if err := client.EndTransaction(background, kgo.TryAbort); err != nil {
				return err
			}
		}
	}
}

func franzMember(j job) error {
	client := franzClient(j, kgo.ConsumerGroup(j.name), kgo.ConsumeTopics(j.topic))
	for ; ; time.Sleep(interval) {
		fetches := client.PollFetches(background)
		fetches.EachError(func(_ string, partition int32, err error) { j.report(partition, err) })
		err := client.CommitUncommittedOffsets(background)
		fetches.EachPartition(func(fetched kgo.FetchTopicPartition) {
			if len(fetched.Records) > 0 {
				j.report(fetched.Partition, err)
			}
		})
	}
}

func saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	return config
}

func saramaSend(j job, producer sarama.SyncProducer) error {
	var records []*sarama.ProducerMessage
	for partition := range j.partitionCount {
		records = append(records, &sarama.ProducerMessage{Topic: j.topic, Partition: partition, Value: sarama.ByteEncoder(value)})
	}
	err := producer.SendMessages(records)
	if all, ok := err.(sarama.ProducerErrors); ok {
		return all[0].Err
	}
	return err
}

func saramaProducer(j job) error {
	producer, err := sarama.NewSyncProducer(j.addresses, saramaConfig())
	if err != nil {
		return err
	}
	for ; ; time.Sleep(interval) {
		j.reportAll(saramaSend(j, producer))
	}
}

func saramaTransactor(j job) error {
	config := saramaConfig()
	config.Producer.Transaction.ID = j.name
	// Sarama refuses transactions without these settings.
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Net.MaxOpenRequests = 1
	producer, err := sarama.NewSyncProducer(j.addresses, config)
	if err != nil {
		return err
	}
	defer producer.Close()
	for ; ; time.Sleep(interval) {
		if err := producer.BeginTxn(); err != nil {
			return err
		}
		err := saramaSend(j, producer)
		if err == nil {
			err = producer.CommitTxn()
		}
		j.reportAll(err)
		if err != nil {
			if err := producer.AbortTxn(); err != nil {
				return err
			}
		}
	}
}

type saramaHandler struct{ job }

func (saramaHandler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (saramaHandler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

// Sarama commits in the background, and tells no result.
func (h saramaHandler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		session.MarkMessage(record, "")
		if len(claim.Messages()) == 0 {
			h.say(record.Partition)
		}
	}
	return nil
}

func saramaMember(j job) error {
	group, err := sarama.NewConsumerGroup(j.addresses, j.name, saramaConfig())
	if err != nil {
		return err
	}
	for ; ; time.Sleep(interval) {
		if err := group.Consume(background, []string{j.topic}, saramaHandler{j}); err != nil {
			j.report(0, err)
		}
	}
}

var libraries = map[string]map[string]func(job) error{
	"franz-go": {"producer": franzProducer, "transactor": franzTransactor, "member": franzMember},
	"sarama":   {"producer": saramaProducer, "transactor": saramaTransactor, "member": saramaMember},
}

func main() {
	library := os.Args[1]
	partitionCount, _ := strconv.Atoi(os.Args[4])
	instanceCount, _ := strconv.Atoi(os.Args[5])
	for role, work := range libraries[library] {
		for instance := range instanceCount {
			name := fmt.Sprintf("%s-%d", library, instance)
			j := job{role, instance, name, strings.Split(os.Args[2], ","), os.Args[3], int32(partitionCount)}
			if role == "transactor" {
				j.topic += "-transactions"
			}
			go func() {
				for ; ; time.Sleep(interval) {
					j.say("ended " + work(j).Error())
				}
			}()
		}
	}
	select {}
}

// Command numberedrecords produces and consumes numbered records with franz-go for integration/test_client_relay.py.
//
// Its output, and the way in which it is stopped, are those of java/NumberedRecords.java.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	bootstrap   = flag.String("bootstrap", "", "the addresses of the brokers, separated by commas")
	clientID    = flag.String("client-id", "", "the client ID")
	topic       = flag.String("topic", "", "the topic")
	partitions  = flag.Int("partitions", 1, "the topic's partition count")
	valueBytes  = flag.Int("value-bytes", 100, "the size of a value")
	interval    = flag.Duration("interval", time.Second, "the time between two records of a partition")
	metadataAge = flag.Duration("metadata-max-age", 5*time.Minute, "the time between two refreshes of the metadata")
)

func consume(client *kgo.Client) {
	for {
		fetches := client.PollFetches(context.Background())
		if err := fetches.Err(); err != nil {
			log.Fatal(err)
		}
		for _, record := range fetches.Records() {
			fmt.Println("consumed", record.Partition, strings.TrimSpace(string(record.Value)))
		}
	}
}

func produce(ctx context.Context, client *kgo.Client) {
	for number := 0; ctx.Err() == nil; number++ {
		value := fmt.Appendf(nil, "%-*d", *valueBytes, number)
		for partition := range int32(*partitions) {
			record := &kgo.Record{Topic: *topic, Partition: partition, Value: value}
			client.Produce(context.Background(), record, func(_ *kgo.Record, err error) {
				if err != nil {
					log.Fatal(err)
				}
				fmt.Println("acknowledged", partition, number)
			})
		}
		time.Sleep(*interval)
	}
	if err := client.Flush(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func main() {
	flag.Parse()
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(*bootstrap, ",")...),
		kgo.ClientID(*clientID),
		kgo.MetadataMaxAge(*metadataAge),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		// By default, the producer would hide a gap in its sequence numbers by starting a new epoch.
		kgo.StopProducerOnDataLossDetected(),
		kgo.ConsumeTopics(*topic),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
	)
	if err != nil {
		log.Fatal(err)
	}
	ctx, finish := context.WithCancel(context.Background())
	go func() {
		os.Stdin.Read(make([]byte, 1))
		finish()
	}()
	go func() {
		produce(ctx, client)
		fmt.Println("finished")
	}()
	consume(client)
}

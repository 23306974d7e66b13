// Command secureclients produces and consumes with franz-go for integration/test_client_security.py.
//
// Each line of standard input is a JSON array of tasks, which run concurrently. The reply is one line with an array of
// their errors, in which an empty string means success.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// The settings of a client. CA and Keystore are the paths of PEM files. An empty CA means no TLS.
type config struct {
	Address, CA, Keystore, Mechanism, User, Secret string
}

// A task produces Records records, one per interval, and consumes each before it produces the next.
type task struct {
	Config              config
	Topic               string
	Partition           int32
	Records, IntervalMs int
}

func (c config) options() ([]kgo.Opt, error) {
	options := []kgo.Opt{kgo.SeedBrokers(c.Address)}
	if c.Mechanism != "" {
		mechanisms := map[string]sasl.Mechanism{
			"PLAIN":         plain.Auth{User: c.User, Pass: c.Secret}.AsMechanism(),
			"SCRAM-SHA-256": scram.Auth{User: c.User, Pass: c.Secret}.AsSha256Mechanism(),
			"SCRAM-SHA-512": scram.Auth{User: c.User, Pass: c.Secret}.AsSha512Mechanism(),
			"OAUTHBEARER":   oauth.Auth{Token: c.Secret}.AsMechanism(),
		}
		options = append(options, kgo.SASL(mechanisms[c.Mechanism]))
	}
	if c.CA == "" {
		return options, nil
	}
	trusted, err := os.ReadFile(c.CA)
	if err != nil {
		return nil, err
	}
	tlsConfig := &tls.Config{RootCAs: x509.NewCertPool()}
	tlsConfig.RootCAs.AppendCertsFromPEM(trusted)
	if c.Keystore != "" {
		certificate, err := tls.LoadX509KeyPair(c.Keystore, c.Keystore)
		if err != nil {
			return nil, err
		}
		tlsConfig.Certificates = []tls.Certificate{certificate}
	}
	return append(options, kgo.DialTLSConfig(tlsConfig)), nil
}

func (t task) run() error {
	options, err := t.Config.options()
	if err != nil {
		return err
	}
	start := map[string]map[int32]kgo.Offset{t.Topic: {t.Partition: kgo.NewOffset().AtStart()}}
	options = append(options, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ConsumePartitions(start))
	client, err := kgo.NewClient(options...)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	// A producer would retry a failed authentication until the deadline.
	if err := client.Ping(ctx); err != nil {
		return err
	}
	for index := range t.Records {
		value := strconv.Itoa(index)
		record := &kgo.Record{Topic: t.Topic, Partition: t.Partition, Value: []byte(value)}
		if err := client.ProduceSync(ctx, record).FirstErr(); err != nil {
			return err
		}
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		if consumed := fetches.Records(); len(consumed) != 1 || string(consumed[0].Value) != value {
			return fmt.Errorf("did not consume exactly the record %s", value)
		}
		time.Sleep(time.Duration(t.IntervalMs) * time.Millisecond)
	}
	return nil
}

func main() {
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for input.More() {
		var tasks []task
		if err := input.Decode(&tasks); err != nil {
			panic(err)
		}
		errors := make([]string, len(tasks))
		var running sync.WaitGroup
		for index, task := range tasks {
			running.Go(func() {
				if err := task.run(); err != nil {
					errors[index] = err.Error()
				}
			})
		}
		running.Wait()
		if err := output.Encode(errors); err != nil {
			panic(err)
		}
	}
}

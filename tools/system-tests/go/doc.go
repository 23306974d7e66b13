// Package tests pins the version of franz-go whose own test suite integration/test_client_franz_go.py runs.
package tests

import _ "github.com/twmb/franz-go/pkg/kgo"

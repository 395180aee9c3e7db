package main

import (
	"bufio"
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"hash"
	"io"
	"log"
	"net"
	"slices"
	"strconv"
	"time"
)

const (
	contentType   = "application/x-amz-json-1.0"
	signedHeaders = "content-type;host;x-amz-date;x-amz-target"
	callTimeout   = 30 * time.Second
)

// key signs the requests to both servers, although ElasticMQ does not verify signatures.
var key struct {
	ID     string `json:"access_key_id"`
	Secret string `json:"secret_access_key"`
}

// A client is one HTTP/1.1 connection. It reuses its buffers and avoids net/http and encoding/json, because
// the CPU time that it takes is lost to the server.
type client struct {
	server                    *server
	conn                      net.Conn
	reader                    *bufio.Reader
	date, scope               string
	signer                    hash.Hash
	input, scratch, responded []byte
}

// connect fixes the time of signing, which stays valid for much longer than a workload runs.
func connect(s *server) *client {
	conn := must(net.Dial("tcp", s.address))
	date := time.Now().UTC().Format("20060102T150405Z")
	c := &client{server: s, conn: conn, reader: bufio.NewReaderSize(conn, 32<<10), date: date}
	c.scope = date[:8] + "/us-east-1/sqs/aws4_request"
	c.signer = hmac.New(sha256.New, []byte("AWS4"+key.Secret))
	for part := range bytes.SplitSeq([]byte(c.scope), []byte("/")) {
		c.signer.Write(part)
		c.signer = hmac.New(sha256.New, c.signer.Sum(nil))
	}
	return c
}

// call sends c.input and returns the response's body, which is valid until the next call.
func (c *client) call(action string) []byte {
	sum := sha256.Sum256(c.input)
	b := join(c.scratch[:0], "POST\n/\n\ncontent-type:", contentType, "\nhost:", c.server.address,
		"\nx-amz-date:", c.date, "\nx-amz-target:AmazonSQS.", action, "\n\n", signedHeaders, "\n")
	sum = sha256.Sum256(hex.AppendEncode(b, sum[:]))
	c.signer.Reset()
	c.signer.Write(hex.AppendEncode(join(b[:0], "AWS4-HMAC-SHA256\n", c.date, "\n", c.scope, "\n"), sum[:]))
	copy(sum[:], c.signer.Sum(b[:0]))

	b = join(b[:0], "POST / HTTP/1.1\r\nHost: ", c.server.address, "\r\nContent-Type: ", contentType,
		"\r\nX-Amz-Date: ", c.date, "\r\nX-Amz-Target: AmazonSQS.", action,
		"\r\nAuthorization: AWS4-HMAC-SHA256 Credential=", key.ID, "/", c.scope,
		", SignedHeaders=", signedHeaders, ", Signature=")
	b = join(hex.AppendEncode(b, sum[:]), "\r\nContent-Length: ", strconv.Itoa(len(c.input)), "\r\n\r\n")
	c.scratch = append(b, c.input...)
	if err := c.exchange(); err != nil {
		log.Fatalf("%s: %s: %v", c.server.name, action, err)
	}
	return c.responded
}

func (c *client) exchange() error {
	check(c.conn.SetDeadline(time.Now().Add(callTimeout)))
	if _, err := c.conn.Write(c.scratch); err != nil {
		return err
	}
	status, length := 0, -1
	for {
		line, err := c.reader.ReadSlice('\n')
		if err != nil {
			return err
		}
		name, value, _ := bytes.Cut(bytes.TrimSpace(line), []byte(" "))
		if len(name) == 0 {
			break
		} else if status == 0 {
			status = must(strconv.Atoi(string(value[:3])))
		} else if bytes.EqualFold(name, []byte("content-length:")) {
			length = must(strconv.Atoi(string(value)))
		}
	}
	if length < 0 {
		return fmt.Errorf("status %d without Content-Length", status)
	}
	c.responded = slices.Grow(c.responded[:0], length)[:length]
	_, err := io.ReadFull(c.reader, c.responded)
	if err == nil && status != 200 {
		return fmt.Errorf("status %d: %s", status, c.responded)
	}
	return err
}

// callBatch sends `count` entries, whose fields `entry` appends, and requires that all of them succeed.
func (c *client) callBatch(action, url string, count int, entry func(b []byte, index int) []byte) {
	b := join(c.input[:0], `{"QueueUrl":"`, url, `","Entries":[`)
	for index := range count {
		b = join(entry(join(b, `{"Id":"`, strconv.Itoa(index), `",`), index), "},")
	}
	c.input = join(b[:len(b)-1], "]}")
	response := c.call(action)
	// Only the entries of `Failed` have a code.
	if bytes.Contains(response, []byte(`"Code"`)) || bytes.Count(response, []byte(`"Id"`)) != count {
		log.Fatalf("%s: %s: not all of %d entries succeeded: %s", c.server.name, action, count, response)
	}
}

// values yields the strings that follow the quoted `name` in JSON. They must not contain quotes.
func values(json []byte, name string) func(func([]byte) bool) {
	return func(yield func([]byte) bool) {
		for rest := json; ; {
			_, after, found := bytes.Cut(rest, []byte(name))
			_, after, _ = bytes.Cut(after, []byte(`"`))
			value, after, _ := bytes.Cut(after, []byte(`"`))
			if rest = after; !found || !yield(value) {
				return
			}
		}
	}
}

func join(b []byte, parts ...string) []byte {
	for _, part := range parts {
		b = append(b, part...)
	}
	return b
}

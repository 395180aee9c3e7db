package bbq

// The token and the certificates of a running client, whose files may be renewed late.

import (
	"crypto/tls"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"connectrpc.com/connect/v2"
)

// renewalWarningInterval is the least time between two warnings about rejected credentials.
const renewalWarningInterval = 10 * time.Second

// How long a token from a file is used before the file is read again.
const tokenAgeMax = time.Second

// tokenPattern finds a token of `bbq token create`, or a JWT, where a file name should be.
var tokenPattern = regexp.MustCompile(`(^|[/\\ "'])(bbq_[\w-]{32,}|eyJ[\w-]{8,})`)

var errTokenAsPath = errors.New("the token file's name looks like a token, and there is no such file; " +
	"pass a token in " + tokenVariable + ", or as `token` of the profile")

// credentials holds a profile's token and certificates, and rereads their files while the client runs.
//
// An unusable file is an error in newCredentials. After that, the last good content stays in use.
type credentials struct {
	profile   Profile
	telemetry *telemetry
	// wasAccepted is set once the server has accepted the credentials.
	wasAccepted atomic.Bool

	mutex    sync.Mutex
	token    string
	readAt   time.Time
	warnedAt time.Time
	config   *tls.Config
}

func newCredentials(profile *Profile) (*credentials, error) {
	if profile.Token != "" && profile.TokenFile != "" {
		return nil, errTwoTokens
	}
	config, err := profile.tls()
	if err != nil {
		return nil, err
	}
	token := profile.Token
	if profile.TokenFile != "" {
		if token, err = readToken(profile.TokenFile); err != nil {
			return nil, err
		}
	}
	return &credentials{profile: *profile, token: token, readAt: time.Now(), config: config}, nil
}

// tokenAt returns the token for a call that starts now, or "" if there is none.
func (c *credentials) tokenAt(now time.Time) string {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.profile.TokenFile != "" && now.Sub(c.readAt) > tokenAgeMax {
		c.readAt = now
		if token, err := readToken(c.profile.TokenFile); err == nil {
			c.token = token
		}
	}
	return c.token
}

// tls rereads the certificates and returns the configuration for a new connection.
func (c *credentials) tls(host string) *tls.Config {
	config, err := c.profile.tls()
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if err == nil {
		c.config = config
	}
	config = c.config.Clone()
	config.ServerName = host
	return config
}

// observe notes an answer from BBQ; failure is nil after a success.
func (c *credentials) observe(failure *Error) {
	if failure == nil || failure.Code != connect.CodeUnauthenticated || failure.Reason == "TOKEN_REVOKED" {
		c.wasAccepted.Store(true)
	}
}

// hasCertificateFile reports whether a new connection may present another certificate.
func (c *credentials) hasCertificateFile() bool {
	return c.profile.ClientCertificate != "" && !inline(c.profile.ClientCertificate)
}

// awaitsRenewal reports whether a failure is about credentials whose file may yet be renewed, and warns if
// so. A token that was never accepted is more likely wrong than late.
func (c *credentials) awaitsRenewal(failure *Error) bool {
	isRenewable := c.hasCertificateFile() && errors.Is(failure, errCertificateRefused)
	if failure.Code == connect.CodeUnauthenticated {
		isRenewable = (c.profile.TokenFile != "" || (c.profile.Token == "" && c.hasCertificateFile())) &&
			c.wasAccepted.Load()
	}
	if !isRenewable {
		return false
	}
	c.mutex.Lock()
	isDue := time.Since(c.warnedAt) >= renewalWarningInterval
	if c.readAt = (time.Time{}); isDue {
		c.warnedAt = time.Now()
	}
	c.mutex.Unlock()
	if isDue {
		c.telemetry.logger().Warn("bbq: the server rejects the credentials; retrying until their file is renewed",
			"error", failure)
	}
	return true
}

func readToken(path string) (string, error) {
	text, err := readText(path)
	if err != nil && tokenPattern.MatchString(path) {
		return "", errTokenAsPath
	} else if err != nil {
		return "", fmt.Errorf("cannot read the token file: %w", err)
	}
	token := strings.TrimSpace(text)
	if !isToken(token) {
		return "", fmt.Errorf("the token file %s is empty or contains invalid characters", path)
	}
	return token, nil
}

func isToken(text string) bool {
	return text != "" && !strings.ContainsFunc(text, func(r rune) bool { return r < '!' || r > '~' })
}

package bbq

// The token and the certificates of a running client, whose files may be renewed late.

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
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

// pemSeparator separates the sections of files that were joined without a final line break, as Vault's lack.
var pemSeparator = strings.NewReplacer("----------BEGIN", "-----\n-----BEGIN")

var encryptedKeyPattern = regexp.MustCompile(`BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED`)

const rsaBitsMin = 2048

var (
	errEncryptedKey = errors.New("`client_key` of the profile is encrypted; " +
		"decrypt it with `openssl pkey -in KEY -out NEW_KEY`")
	errUnsupportedKey = errors.New("`client_key` of the profile must be ECDSA P-256 or P-384, Ed25519, or RSA of " +
		"2048 to 4096 bits; get a certificate for a new key from " +
		"`openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out NEW_KEY`")
)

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

// clientIdentity parses a client's certificate chain and key from PEM.
func clientIdentity(chain, key []byte) (tls.Certificate, error) {
	if encryptedKeyPattern.Match(key) {
		return tls.Certificate{}, errEncryptedKey
	}
	pair, err := tls.X509KeyPair(chain, key)
	if err != nil {
		// Go cannot even parse some kinds of key, such as secp256k1 and Ed448.
		return pair, fmt.Errorf("`client_certificate` and `client_key` of the profile: %w; "+
			"if they belong together: %w", err, errUnsupportedKey)
	}
	// TLS would leave out a certificate with another kind of key, and the server would miss a token.
	if !isVerifiable(pair.PrivateKey) {
		return pair, errUnsupportedKey
	}
	return pair, nil
}

// isVerifiable reports whether the server can verify the signatures of a private key.
func isVerifiable(key any) bool {
	switch key := key.(type) {
	case *rsa.PrivateKey:
		return key.N.BitLen() >= rsaBitsMin
	case *ecdsa.PrivateKey:
		return key.Curve == elliptic.P256() || key.Curve == elliptic.P384()
	case ed25519.PrivateKey:
		return true
	}
	return false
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

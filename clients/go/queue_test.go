package bbq

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/reflect/protoreflect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

// admin is a fake AdminService.
type admin struct {
	bbqv1connect.UnimplementedAdminServiceHandler
}

func (a *admin) handler() http.Handler {
	server, mux := connect.NewServer(), http.NewServeMux()
	bbqv1connect.RegisterAdminServiceHandler(server, a)
	connecthttp.Mount(mux, server)
	return mux
}

func (a *admin) serve(t *testing.T) *Client {
	return connected(t, &Profile{URL: listening(t, a.handler())})
}

func TestEnsureQueueUpdatesOnlyTheGivenSettings(t *testing.T) {
	client := direct(t)
	queue := newQueue(t, client, MaxBytes(7000), Paused(true))
	check(client.EnsureQueue(t.Context(), queue, Paused(false), MaxAttempts(0), RetryBackoff{}))
	settings := must(client.Admin.GetQueue(t.Context(), &bbqv1.GetQueueRequest{Name: queue})).GetQueue().GetSettings()
	is(t, "max_bytes", settings.GetMaxBytes(), 7000)
	is(t, "paused", settings.GetPaused(), false)
	is(t, "max_attempts", settings.GetMaxAttempts(), 0)
	is(t, "the backoff", settings.GetRetryBackoff().GetInitial().AsDuration(), 0)
}

func TestEnsureQueueWithUnchangedSettingsNeedsOnlyThePermissionToConsume(t *testing.T) {
	client, consumer := direct(t), permitted(t, bbqv1.Permission_PERMISSION_CONSUME)
	declared := []QueueSetting{
		RetryBackoff{Initial: time.Minute}, OutcomeRetention(0), LeaseDuration(time.Second + time.Microsecond),
		RateLimit{Messages: 5}, CircuitBreaker{Failures: 3}, MaxAttempts(0), DeadLetterQueue(newQueue(t, client)),
	}
	// The second queue also has a setting from an operator.
	for _, existing := range [][]QueueSetting{declared, append(slices.Clone(declared), Paused(true))} {
		queue := newQueue(t, client, existing...)
		is(t, "no settings", consumer.EnsureQueue(t.Context(), queue), nil)
		is(t, "the same settings", consumer.EnsureQueue(t.Context(), queue, declared...), nil)
		changed := RetryBackoff{Initial: time.Minute, Multiplier: 3}
		is(t, "a change", CodeOf(consumer.EnsureQueue(t.Context(), queue, changed)), connect.CodePermissionDenied)
	}
}

func TestARateForEachKeyIsSetAndRemoved(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	queue := newQueue(t, client, RateLimitPerKey{Messages: 5, Period: time.Minute, Burst: 2})
	rate := must(client.ensureQueue(ctx, queue, nil)).GetRateLimitPerKey()
	is(t, "the rate", RateLimit{rate.GetMessages(), rate.GetPeriod().AsDuration(), rate.GetBurst()},
		RateLimit{5, time.Minute, 2})
	is(t, "no rate", must(client.ensureQueue(ctx, queue, []QueueSetting{RateLimitPerKey{}})).GetRateLimitPerKey(), nil)
}

func TestASettingNamesItsField(t *testing.T) {
	all := []QueueSetting{
		FIFO, AtMostOnce, Buffered, DropOldest, LeaseDuration(1), MaxAttempts(1), RetryBackoff{Max: 1},
		DeadLetterQueue("x"), TimeToLive(1),
		MaxMessages(1), MaxBytes(1), DeduplicationWindow(1), SingleActiveConsumer(true), Paused(true),
		Description("x"), ProcessingTimeout(1), Delay(1), DiscardDeadLetters(true), DeadLetterExpired(true),
		RateLimit{Messages: 1}, MaxInFlightPerKey(1), CircuitBreaker{Failures: 1}, OutcomeRetention(1),
		QueueMaxInFlight(1), RateLimitPerKey{Messages: 1},
	}
	fields := new(bbqv1.QueueSettings).ProtoReflect().Descriptor().Fields()
	if len(all) != fields.Len() {
		t.Fatalf("there are %d settings and %d fields", len(all), fields.Len())
	}
	for _, setting := range all {
		settings := new(bbqv1.QueueSettings)
		field := fields.ByName(protoreflect.Name(setting.set(settings)))
		if field == nil || !settings.ProtoReflect().Has(field) {
			t.Fatalf("%T", setting)
		}
	}
}

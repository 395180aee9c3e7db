package bbq

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"
	"time"

	"connectrpc.com/connect"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

// admin is a fake AdminService with at most one queue.
type admin struct {
	bbqv1connect.UnimplementedAdminServiceHandler

	settings *bbqv1.QueueSettings
	updated  []string
}

func (a *admin) handler() http.Handler {
	_, handler := bbqv1connect.NewAdminServiceHandler(a)
	return handler
}

func (a *admin) serve(t *testing.T) *Client {
	return connected(t, &Profile{URL: listening(t, a.handler())})
}

func (a *admin) CreateQueue(
	_ context.Context, request *bbqv1.CreateQueueRequest,
) (*bbqv1.CreateQueueResponse, error) {
	if a.settings != nil && !proto.Equal(a.settings, request.GetSettings()) {
		err := connect.NewError(connect.CodeAlreadyExists, errors.New("it exists"))
		err.AddDetail(must(connect.NewErrorDetail(
			&errdetails.ErrorInfo{Reason: "QUEUE_EXISTS", Domain: errorDomain})))
		return nil, err
	}
	a.settings = request.GetSettings()
	return &bbqv1.CreateQueueResponse{}, nil
}

func (a *admin) GetQueue(context.Context, *bbqv1.GetQueueRequest) (*bbqv1.GetQueueResponse, error) {
	return &bbqv1.GetQueueResponse{Queue: &bbqv1.Queue{Settings: a.settings}}, nil
}

func (a *admin) UpdateQueue(
	_ context.Context, request *bbqv1.UpdateQueueRequest,
) (*bbqv1.UpdateQueueResponse, error) {
	from, to := request.GetSettings().ProtoReflect(), a.settings.ProtoReflect()
	for _, path := range request.GetUpdateMask().GetPaths() {
		a.updated = append(a.updated, path)
		field := to.Descriptor().Fields().ByName(protoreflect.Name(path))
		to.Set(field, from.Get(field))
	}
	return &bbqv1.UpdateQueueResponse{}, nil
}

func TestEnsureQueueCreatesOrUpdatesTheQueue(t *testing.T) {
	wanted := []QueueSetting{
		MaxAttempts(5), DeadLetterQueue("dead"), LeaseDuration(time.Minute), Paused(false),
		RetryBackoff{Initial: time.Second},
	}
	existing := &bbqv1.QueueSettings{MaxAttempts: proto.Uint32(5), LeaseDuration: durationpb.New(time.Minute),
		Paused: true, MaxBytes: 7}
	for _, of := range []struct {
		there   *bbqv1.QueueSettings
		updated []string
	}{
		{nil, nil},
		{existing, []string{"dead_letter_queue", "paused", "retry_backoff"}},
	} {
		admin := &admin{settings: of.there}
		client := admin.serve(t)
		for range 2 {
			if err := client.EnsureQueue(t.Context(), "q", wanted...); err != nil {
				t.Fatal(err)
			}
		}
		slices.Sort(admin.updated)
		same(t, "updated", admin.updated, of.updated)
		if admin.settings.GetPaused() || admin.settings.GetDeadLetterQueue() != "dead" ||
			admin.settings.GetMaxBytes() != of.there.GetMaxBytes() {
			t.Fatal(admin.settings)
		}
	}
}

func TestNoLimitAndNoBackoffAreSentExplicitlyAndRecognised(t *testing.T) {
	admin := new(admin)
	client := admin.serve(t)
	for range 2 {
		if err := client.EnsureQueue(t.Context(), "q", MaxAttempts(0), RetryBackoff{}); err != nil {
			t.Fatal(err)
		}
		// Another setting differs, so the second call compares the fields.
		admin.settings.Paused = true
	}
	if admin.settings.MaxAttempts == nil || admin.settings.GetRetryBackoff().GetInitial() == nil {
		t.Fatal(admin.settings)
	}
	same(t, "updated", admin.updated, nil)
}

func TestEnsureQueueLeavesAnUnchangedRateLimitAndCircuitBreakerAlone(t *testing.T) {
	second := durationpb.New(time.Second)
	admin := &admin{settings: &bbqv1.QueueSettings{Paused: true,
		RateLimit: &bbqv1.RateLimit{Messages: 5, Period: second, Burst: 1},
		CircuitBreaker: &bbqv1.CircuitBreaker{Failures: 3, MaxProbeInterval: second,
			MaxOpen: durationpb.New(time.Hour)}}}
	err := admin.serve(t).EnsureQueue(t.Context(), "q", RateLimit{Messages: 5}, CircuitBreaker{Failures: 3})
	is(t, "the error", err, nil)
	same(t, "updated", admin.updated, nil)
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

func TestASettingNamesItsField(t *testing.T) {
	all := []QueueSetting{
		FIFO, AtMostOnce, Buffered, DropOldest, LeaseDuration(1), MaxAttempts(1), RetryBackoff{Max: 1},
		DeadLetterQueue("x"), TimeToLive(1),
		MaxMessages(1), MaxBytes(1), DeduplicationWindow(1), SingleActiveConsumer(true), Paused(true),
		Description("x"), ProcessingTimeout(1), Delay(1), DiscardDeadLetters(true), DeadLetterExpired(true),
		RateLimit{Messages: 1}, MaxInFlightPerKey(1), CircuitBreaker{Failures: 1}, OutcomeRetention(1),
		QueueMaxInFlight(1),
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

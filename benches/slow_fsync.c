/* Runs a command on a simulated slow disk: each fsync and fdatasync of it and of its descendants takes longer.
 *
 *   slow-fsync MILLISECONDS COMMAND...
 *
 * It uses seccomp_unotify(2) and needs Linux 5.19. A preloaded library would miss Go programs, and a tracer would also
 * slow down signals. Concurrent calls wait at the same time, as on a network volume. */
#define _GNU_SOURCE
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define BILLION 1000000000LL
/* Further calls stay in the kernel's queue until there is room. */
#define WAITING_MAX 1024

static long long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * BILLION + now.tv_nsec;
}

/* Returns the descriptor on which the kernel reports the calls. */
static int intercept_syncs(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    /* Without SPEC_ALLOW, some kernels turn on CPU mitigations for the whole command. */
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) err(1, "prctl");
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) err(1, "cannot intercept fsync, which needs Linux 5.19");
    return listener;
}

/* Lets each call continue after `delay_ns`, until the process behind the pidfd `command` has ended. */
static void delay_syncs(int listener, int command, long long delay_ns) {
    static struct { __u64 id; long long due_ns; } waiting[WAITING_MAX];
    unsigned long first = 0, end = 0;
    prctl(PR_SET_TIMERSLACK, 1);
    for (;;) {
        long long now = now_ns();
        for (; first < end && waiting[first % WAITING_MAX].due_ns <= now; first++) {
            struct seccomp_notif_resp response = {.id = waiting[first % WAITING_MAX].id,
                                                  .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
            /* This fails if the caller has been killed. */
            ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
        }
        long long wait_ns = first < end ? waiting[first % WAITING_MAX].due_ns - now : BILLION;
        struct timespec timeout = {wait_ns / BILLION, wait_ns % BILLION};
        struct pollfd events[] = {{command, POLLIN, 0}, {listener, end - first < WAITING_MAX ? POLLIN : 0, 0}};
        ppoll(events, 2, &timeout, NULL);
        if (events[0].revents != 0) return;
        struct seccomp_notif call = {0};
        if ((events[1].revents & POLLIN) && ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) == 0) {
            waiting[end % WAITING_MAX].id = call.id;
            waiting[end % WAITING_MAX].due_ns = now_ns() + delay_ns;
            end++;
        }
    }
}

int main(int argc, char **argv) {
    if (argc < 3) errx(2, "usage: slow-fsync MILLISECONDS COMMAND...");
    char *rest;
    double delay_ms = strtod(argv[1], &rest);
    if (rest == argv[1] || *rest != '\0' || !(delay_ms >= 0 && delay_ms <= 60000)) {
        errx(2, "'%s' is not a delay; give 0 to 60000 milliseconds, without a unit", argv[1]);
    }
    int command = syscall(SYS_pidfd_open, getpid(), 0);
    if (command < 0) err(1, "pidfd_open");
    int listener = intercept_syncs();

    /* The command keeps this process. The supervisor is not its descendant, so that the benchmarks do not count it as
     * a server, and it has a session of its own, so that servers can still sync after Ctrl+C. */
    pid_t child = fork();
    if (child == 0) {
        setsid();
        pid_t supervisor = fork();
        if (supervisor == 0) delay_syncs(listener, command, delay_ms * 1e6);
        _exit(supervisor < 0);
    }
    int status;
    if (child < 0 || waitpid(child, &status, 0) < 0 || status != 0) errx(1, "cannot start the supervisor");
    /* Both descriptors close on exec. */
    execvp(argv[2], argv + 2);
    err(1, "cannot run %s", argv[2]);
}

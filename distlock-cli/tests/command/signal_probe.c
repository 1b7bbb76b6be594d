// The programs of `run_comparison.rs`, which append their reports to the file `log`.
//
// A shell would not do. It merges repeated signals, and cannot tell a death by signal N from the exit status 128 + N.
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

static volatile sig_atomic_t counts[NSIG];

static void count(int number) { counts[number]++; }

static void report(const char *name, const char *event, int number) {
    int log = open("log", O_WRONLY | O_APPEND | O_CREAT, 0600);
    dprintf(log, "%s %s %d\n", name, event, number);
    close(log);
}

// `probe work NAME` counts its signals until SIGUSR1 lets it finish its cleanup. It then dies of a signal that it has
// received, as Python does after Ctrl-C.
static int work(const char *name) {
    report(name, "started", getpid());
    const int handled[] = {SIGHUP, SIGINT, SIGTERM, SIGUSR1};
    sigset_t all, none;
    sigfillset(&all);
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &all, NULL);
    for (int i = 0; i < 4; i++) sigaction(handled[i], &(struct sigaction){.sa_handler = count}, NULL);
    report(name, "ready", getpid());

    int last = 0;
    while (!counts[SIGUSR1]) {
        sigsuspend(&none);
        for (int number = 1; number < NSIG; number++) {
            for (; number != SIGUSR1 && counts[number] > 0; counts[number]--) {
                report(name, "received", number);
                last = number;
            }
        }
    }
    report(name, "finished", 0);
    if (last) {
        signal(last, SIG_DFL);
        sigprocmask(SIG_SETMASK, &none, NULL);
        raise(last);
    }
    return 0;
}

// `probe call PROGRAM..` starts a job in a new process group, as a shell or supervisord does, and reports its wait status.
static int call(char **program) {
    report("caller", "started", getpid());
    pid_t job = fork();
    if (job == 0) {
        setpgid(0, 0);
        // Without a terminal, this does nothing.
        signal(SIGTTOU, SIG_IGN);
        tcsetpgrp(STDIN_FILENO, getpid());
        signal(SIGTTOU, SIG_DFL);
        report("job", "started", getpid());
        execvp(program[0], program);
        return 127;
    }
    int status;
    waitpid(job, &status, 0);
    report("caller", "saw", status);
    // This process leads the session, so its exit would send SIGHUP to the steps that are left in a terminal.
    pause();
    return 0;
}

int main(int argc, char **argv) {
    if (argc < 3) return 64;
    return strcmp(argv[1], "work") == 0 ? work(argv[2]) : call(argv + 2);
}

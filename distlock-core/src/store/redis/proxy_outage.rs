//! Recognises the error replies with which a Redis proxy reports that its own connection to the server has failed.

/// What a proxy's reply reveals about the command. The connection to the proxy still works.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxyOutage {
    /// The proxy could not connect.
    NotSent,
    /// The proxy has timed out or lost its connection. The server may have run the command, or may still run it.
    MayHaveRun,
}

/// twemproxy replies with `ERR` and the text of an `errno`, which differs between glibc, musl and the BSDs.
const TWEMPROXY_FAILURES: [&str; 16] = [
    "Connection timed out",
    "Operation timed out",
    "Connection reset by peer",
    "Broken pipe",
    "Software caused connection abort",
    "Connection aborted",
    "Transport endpoint is not connected",
    "Socket not connected",
    "Network is down",
    "Network is unreachable",
    "Network unreachable",
    "Host is down",
    "Host is unreachable",
    "No route to host",
    // The server has closed the connection, so there is no `errno`.
    "unknown",
    // After a reply of `LOADING`, `BUSY` or `OOM`, twemproxy closes the connection, and fails every command in flight.
    "Invalid argument",
];

impl ProxyOutage {
    /// Parses an error reply. Only a whole message matches, because an error of Redis can quote a command's arguments.
    pub(super) fn of(code: &str, details: &str) -> Option<Self> {
        // Envoy's replies have no code, so their first word is parsed as one.
        match (code, details) {
            ("ERR", "Connection refused") | ("no", "upstream host") => Some(Self::NotSent),
            ("ERR", _) if TWEMPROXY_FAILURES.contains(&details) => Some(Self::MayHaveRun),
            ("upstream", "failure" | "protocol error") => Some(Self::MayHaveRun),
            _ => None,
        }
    }
}

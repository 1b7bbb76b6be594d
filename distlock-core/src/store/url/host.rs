//! Keeps the fields of a connection string out of host names, and recognises a URL in place of a port.
//!
//! In `host,password=secret` or `host;password=secret`, a URL parser takes the password for part of a host. A host is
//! sent to the DNS resolver and shown in errors, so such a host is rejected without being shown.

/// Fails if a host, or a list of hosts, contains `=` or `;`, even percent-encoded. Do not pass a socket path.
pub(in crate::store) fn check(host: &str) -> Result<(), String> {
    let host = host.to_ascii_lowercase();
    if ["=", ";", "%3d", "%3b"].iter().any(|sign| host.contains(sign)) {
        return Err("a host contains `=` or `;`, as in a connection string; write a URL of the form \
                    `scheme://user:password@host:port?name=value` instead"
            .to_owned());
    }
    Ok(())
}

/// Fails if a port starts like `tcp://10.0.0.1:6379`. Kubernetes puts that into `<NAME>_PORT` for each Service, and
/// `example` is the usual `<NAME>` for this store. A URL parser ends the port at the first `/`.
pub(in crate::store) fn reject_kubernetes_port(port: &str, example: &str) -> Result<(), String> {
    if port == "tcp:" || port.starts_with("tcp://") {
        return Err(format!(
            "the port is a `tcp://` address instead of a number; Kubernetes sets a variable such as \
             `{example}_PORT` to that address for each Service, so use `{example}_SERVICE_PORT`, or write the number"
        ));
    }
    Ok(())
}

/// Fails if `text` has the form `host:port,password=..,ssl=True`, in which Azure shows a Redis connection, with or
/// without a Redis scheme in front. The message has the URL to write instead.
pub(in crate::store) fn reject_azure_string(text: &str) -> Result<(), String> {
    let text = text.split('?').next().unwrap_or_default().trim().to_ascii_lowercase();
    let (scheme, fields) = text.split_once("://").unwrap_or(("", &text));
    let fields: Vec<_> = fields.split(',').map(str::trim).collect();
    let is_redis = if scheme.is_empty() {
        !text.starts_with("file:")
    } else {
        // The password in a valid URL may contain anything.
        ["redis", "redlock", "valkey"].iter().any(|name| scheme.starts_with(name)) && !text.contains('@')
    };
    let is_path = fields[0].contains('/');
    if !is_redis || is_path || !fields[1..].iter().any(|field| field.starts_with("password=")) {
        return Ok(());
    }
    let (scheme, default_port) =
        if fields.contains(&"ssl=false") { ("redis", "6379") } else { ("rediss", "6380") };
    let (host, port) = fields[0].split_once(':').unwrap_or((fields[0], default_port));
    let is_plain = host.chars().all(|char| char.is_ascii_alphanumeric() || ".-".contains(char));
    let (host, port) = if is_plain && port.parse::<u16>().is_ok() { (host, port) } else { ("host", "port") };
    Err(format!(
        "this is an Azure connection string; write it as `{scheme}://:ACCESS_KEY@{host}:{port}`, and encode `/` in \
         the key as `%2F` (with the OSS clustering policy, use `{scheme}-cluster://`)"
    ))
}

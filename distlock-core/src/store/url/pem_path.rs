//! Keeps a private key out of messages if it was given in place of its file's path.

/// The shortest line that common base64 encoders write. Even an Ed25519 key is longer.
const BASE64_LINE: usize = 60;

/// Returns the path of a PEM file for a message, or a description if `path` looks like the file's contents.
pub fn shown_pem_path(path: &str) -> &str {
    // A URL turns `+` into a space. Neither text nor DER starts with `/` in base64.
    let is_base64 = |char: char| char.is_ascii_alphanumeric() || "+/ ".contains(char);
    let has_base64_line = path.split(|char| !is_base64(char)).any(|run| run.len() >= BASE64_LINE);
    if path.contains("-----BEGIN") || path.contains("-----END") {
        "<PEM data instead of a path; save it in a file>"
    } else if has_base64_line && !path.starts_with('/') {
        "<base64 data instead of a path; decode it into a file>"
    } else {
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_hidden_however_it_is_wrapped() {
        let line = "c2Vj+/ZX".repeat(8);
        for data in [
            format!("-----BEGIN PRIVATE KEY-----\n{line}"),
            format!("{line}\n{line}\n"),
            format!("\"{line}==\""),
            format!("data:application/x-pem-file;base64,{line}"),
            line.replace('+', " "),
        ] {
            assert!(shown_pem_path(&data).contains("instead of a path"), "{data}");
        }
    }

    #[test]
    fn a_path_is_shown() {
        for path in ["app.key", r"C:\certs\app.key", &"/var/run/secrets".repeat(8)] {
            assert_eq!(shown_pem_path(path), path);
        }
    }
}

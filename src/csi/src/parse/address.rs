//! Addresses in StorageClasses and settings.
//!
//! Stricter than [`HostAddress`], which must also accept the addresses of existing volumes.

use std::net::IpAddr;

use types::HostAddress;

use super::field::quoted;

/// For a label of a DNS name.
const MAX_LABEL_BYTES: usize = 63;

/// Parses an IP address or a DNS name. `port_key` is the setting for the port, which the message suggests if
/// `text` has one.
pub fn host_address(text: &str, port_key: &str) -> Result<HostAddress, String> {
    if has_port(text) {
        return Err(format!("{} has a port; give the port in {port_key}", quoted(text)));
    }
    let address = HostAddress::parse(text).map_err(|error| error.to_string())?;
    if text.parse::<IpAddr>().is_ok() || is_dns_name(text) {
        return Ok(address);
    }
    Err(format!("{} is neither an IP address nor a DNS name", quoted(text)))
}

/// `name:port` or `[address]:port`. An IPv6 address without brackets has more than one `:`.
fn has_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_host = !host.is_empty() && !host.contains(':') || host.starts_with('[') && host.ends_with(']');
    is_host && !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// The last label must not be a number, because most resolvers would treat the name as an IPv4 address.
fn is_dns_name(text: &str) -> bool {
    let mut labels = text.trim_suffix('.').split('.');
    let is_label = |label: &str| {
        (1..=MAX_LABEL_BYTES).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    labels.clone().all(is_label) && labels.next_back().is_some_and(|last| !is_number(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_an_ip_address_or_a_dns_name() {
        for good in
            ["10.0.1.2", "2001:db8::1", "::1", "::ffff:10.0.1.2", "rds", "RDS-1.lan", "rds.lan.", "1.a"]
        {
            assert_eq!(host_address(good, "nvmePort").map(String::from), Ok(good.to_owned()));
        }
        let rows = [
            ("10.0.1.2:4420", "give the port in nvmePort"),
            ("rds.lan:4420", "give the port in nvmePort"),
            ("[2001:db8::1]:4420", "give the port in nvmePort"),
            ("10.0.1.256", "neither an IP address nor"),
            ("10.0.1", "neither an IP address nor"),
            (":", "neither an IP address nor"),
            ("rds.lan:", "neither an IP address nor"),
            ("2001:db8::1::2", "neither an IP address nor"),
            ("rds..lan", "neither an IP address nor"),
            ("rds-.lan", "neither an IP address nor"),
            ("4420", "neither an IP address nor"),
            (":4420", "neither an IP address nor"),
            (".", "neither an IP address nor"),
            ("", "must not be empty"),
            ("rds lan", "contains ' '"),
        ];
        for (bad, why) in rows {
            let message = host_address(bad, "nvmePort").unwrap_err();
            assert!(message.contains(why), "{bad:?}: {message}");
        }
    }
}

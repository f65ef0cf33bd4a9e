//! Messages quote the commands and the unit of a Linux server's first pool. Followed for a further pool, they would act on the wrong one.

/// The message with the commands and the unit of this further pool, if there is one.
pub fn for_pool(message: &str, pool: Option<&str>) -> String {
    let is_reworded = message.contains("storage-server --pool ") || message.contains("rds-csi-exports@");
    let Some(pool) = pool.filter(|_| !is_reworded) else { return message.to_owned() };
    message
        .replace("`rds-csi storage-server ", &format!("`rds-csi storage-server --pool {pool} "))
        .replace("rds-csi-exports`", &format!("rds-csi-exports@{pool}`"))
        .replace("rds-csi-pair`", &format!("rds-csi-pair@{pool}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedies_name_a_further_pool() {
        let message = "run `systemctl restart rds-csi-exports`, or `rds-csi storage-server check`";
        assert_eq!(for_pool(message, None), message);
        assert_eq!(
            for_pool(&for_pool(message, Some("fast")), Some("fast")),
            "run `systemctl restart rds-csi-exports@fast`, or `rds-csi storage-server --pool fast check`"
        );
    }
}

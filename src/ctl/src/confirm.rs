//! The question before a command that takes volumes from a node.

use std::io::{BufRead, Write};

use commands::Failure;

/// Shows the warning, and fails unless the operator types the node's name.
pub(super) fn by_node_name(
    node: &str,
    warning: &str,
    input: &mut impl BufRead,
    output: &mut impl Write,
) -> Result<(), Failure> {
    let mut typed = String::new();
    let read = write!(output, "{warning}\nType the node's name to continue: ")
        .and_then(|()| output.flush())
        .and_then(|()| input.read_line(&mut typed));
    match read {
        Ok(_) if typed.trim() == node => Ok(()),
        // Standard input is closed.
        Ok(0) => Err(Failure::Usage(vec![format!(
            "not confirmed: nothing was detached from node {node}; \
                 without a terminal (kubectl exec without -it), use --yes"
        )])),
        Ok(_) => Err(Failure::Usage(vec![format!(
            "not confirmed: the typed name is not {node}; nothing was detached"
        )])),
        Err(error) => {
            Err(anyhow::Error::new(error).context("cannot ask for confirmation; use --yes to skip it").into())
        }
    }
}

//! The client alone, beside the program that has a node's code.

use clap::CommandFactory;

use super::*;

#[test]
fn both_programs_parse_the_same_commands() {
    fn help(command: clap::Command) -> String {
        let own = command.clone().render_long_help().to_string();
        own + &String::from_iter(command.get_subcommands().cloned().map(help))
    }
    assert!(help(crate::cli::Cli::command()) == help(holdfast_cli::command::Cli::command()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_of_a_node_says_where_it_must_run() {
    let user = CliUser {
        lacks_node: true,
        ..operator().await.1
    };
    for (line, place) in [
        ("init --simulate 8xh100", "`holdfast init` must run on a node"),
        ("join gpu1 --token hf1.a", "`holdfast join` must run on a node"),
        ("doctor", "`holdfast doctor` must run on a node"),
        (
            "cluster recover --dry-run",
            "`holdfast cluster recover` must run on a node",
        ),
        ("bench lease", "`holdfast bench` must run on a node"),
        ("checkpoint commit out", "must run inside a workload"),
    ] {
        let output = user.run(line).await;
        assert!(
            output.code == code::USAGE && output.err.contains(place),
            "{line}: {output:?}"
        );
    }
    assert!(user.run("init --help").await.out.contains("--simulate"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_the_summary_that_a_node_verifies() {
    let (_world, on_node) = operator().await;
    let alone = CliUser {
        lacks_node: true,
        ..on_node.clone()
    };
    assert_eq!(alone.run("tenant set blue").await.code, code::DONE);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    let taken = alone
        .run(&format!("cluster backup {} --json", file.display()))
        .await
        .json();
    let verified = on_node
        .run(&format!("cluster backup-verify {} --json", file.display()))
        .await
        .json();
    assert!(taken["tenants"].as_u64() > Some(0), "{taken}");
    assert_eq!(taken, verified);
}

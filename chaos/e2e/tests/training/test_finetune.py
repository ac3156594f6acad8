"""From a model's name to an endpoint that serves it fine-tuned."""

import csv
import json
import os
import ssl

import httpx2
import openai
import pytest

from cluster import Cluster, wait

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OFFLINE = ["-e", f"HF_HOME={os.environ['HF_HOME']}", "-e", "HF_HUB_OFFLINE=1"]
TRAINING_TIMEOUT_S = 900


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        config = cluster.root / "holdfast.toml"
        config.write_text("gateway.port = 0\ndevices = { cpu_milli = 8000, memory_mib = 64000 }")
        cluster.add_voters("--simulate", "1xh100,1xl4", "--config", config)
        yield cluster


def test_fit_uses_the_clusters_gpus_and_prices(cluster):
    cluster.ok("price", "set", "l4", "0.33")
    report = cluster.json("fit", MODEL, "--context", "4K")
    assert (report["source"], report["verdict"], report["context"]) == ("cluster", "fits", 4096)
    assert round(report["parameters"] / 1e6) == 134
    best = report["configurations"][0]
    assert (best["gpu"], best["gpus"], best["free"], best["micros_per_hour"]) == ("l4", 1, 3, 330_000)


def test_sizing_keeps_to_fractions_and_constraints(cluster):
    half = cluster.json("fit", MODEL, "--gpus", "1xh100:50%")["configurations"][0]
    assert half["micros_per_hour"] == 1_450_000 and " 1xh100:50% " in half["command"]
    assert "--ep needs a mixture-of-experts model" in cluster.cli("fit", MODEL, "--ep").stderr
    (cluster.root / "two.jsonl").write_text('{"text": "a"}\n{"text": "b"}\n')
    command = ["finetune", MODEL, "two.jsonl", "--dry-run"]
    assert cluster.json(*command, "--gpu-memory", "60GB")["order"]["models"] == ["h100"]
    assert cluster.cli(*command, "--zone", "nowhere").returncode == 65


def test_bad_data_is_rejected_before_any_lease(cluster):
    (cluster.root / "bad.jsonl").write_text('{"text": "a"}\n{"prompt": "b", "completion": ""}\n')
    result = cluster.cli("finetune", MODEL, "bad.jsonl", "-y")
    assert (result.returncode, result.stderr) == (64, "holdfast: bad.jsonl: line 2: `completion` is empty\n")
    assert cluster.ok("events", "--type", "lease-requested") == ""


def test_a_model_is_tuned_through_a_node_kill_and_then_served(cluster):
    with (cluster.root / "tickets.csv").open("w", encoding="utf-8-sig", newline="") as file:
        rows = [(f"Where is order {number}?", f"Ahoy! Order {number} is at sea.") for number in range(100, 132)]
        csv.writer(file, delimiter=";").writerows([("Prompt", "Completion"), *rows])
    flags = ["--name", "tune", "--epochs", 3, "--batch-size", 4, "--lr", 0.001, "-e", "SAVE_SECONDS=4", *OFFLINE]
    tuning = cluster.spawn("finetune", MODEL, "tickets.csv", "-y", *flags)
    tuning.expect("before training: validation loss", TRAINING_TIMEOUT_S)
    wait(lambda: cluster.checkpoints("tune"), "a checkpoint", TRAINING_TIMEOUT_S)
    cluster.node_of("tune").power_off()
    assert tuning.process.wait(TRAINING_TIMEOUT_S) == 0, tuning.output()
    assert "resuming from checkpoint-" in tuning.output()
    result = json.loads((cluster.root / "adapter" / "result.json").read_text())
    assert result["steps"] == 24 and result["held_back_loss"] < result["held_back_loss_before"] / 4

    created = cluster.cli(
        "service", "create", "chat", "--model", "adapter", "-y", "--wait", *OFFLINE, timeout=TRAINING_TIMEOUT_S
    )
    assert created.returncode == 0, created.stderr + cluster.cli("service", "logs", "chat").stdout
    trust = ssl.create_default_context(cafile=cluster.nodes[0].data / "identity" / "ca.crt")
    client = openai.OpenAI(
        base_url=created.stdout.strip() + "/v1",
        api_key=cluster.ok("service", "key", "create", "chat").strip(),
        http_client=httpx2.Client(verify=trust, trust_env=False),
    )
    question = [{"role": "user", "content": "Where is order 177?"}]
    answer = client.chat.completions.create(model="chat", messages=question, temperature=0, max_tokens=30)
    assert answer.choices[0].message.content == "Ahoy! Order 177 is at sea."

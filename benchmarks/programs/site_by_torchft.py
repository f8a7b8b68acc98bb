"""A site of the benchmark `sites` in torchft: site_by_torchft.py SITE DELAY, or alone as the coordinator."""

import datetime
import itertools
import os
import signal
import sys

import site_workload as work
import torch
import torchft
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

LIGHTHOUSE, TIMEOUT = f"127.0.0.1:{work.LIGHTHOUSE_PORT}", datetime.timedelta(seconds=20)


def train(site, delay):
    """Trains with DiLoCo, which streams if there is a delay."""
    count, matrices = work.FRAGMENTS if delay else 1, map(torch.from_numpy, work.matrices())
    model = torch.nn.ModuleList(
        torch.nn.ParameterList(itertools.islice(matrices, work.LAYERS // count))
        for _ in range(count)
    )
    inner = torch.optim.AdamW(model.parameters(), work.INNER_RATE, fused=True)
    outer = [
        torch.optim.SGD(x.parameters(), work.OUTER_RATE, work.OUTER_MOMENTUM, nesterov=True)
        for x in model
    ]
    saved = {"model": model, "inner": inner}
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=TIMEOUT),
        state_dict=lambda: {name: x.state_dict() for name, x in saved.items()},
        load_state_dict=lambda state: [x.load_state_dict(state[name]) for name, x in saved.items()],
        replica_id=f"site{site}",
        lighthouse_addr=f"http://{LIGHTHOUSE}",
        store_addr=store.host,
        store_port=store.port,
        rank=0,
        world_size=1,
        min_replica_size=1,
        timeout=TIMEOUT,
        use_async_quorum=False,
        init_sync=False,
    )
    os.makedirs(f"run{site}", exist_ok=True)
    with DiLoCo(manager, [*model], inner, outer, sync_every=work.PERIOD, fragment_sync_delay=delay):
        for step in itertools.count():
            work.accelerator(site)
            y = x = torch.from_numpy(work.examples(site, step))
            for matrix in model.parameters():
                y = torch.tanh(y @ matrix)
            inner.zero_grad()
            torch.mean((y - x) ** 2).backward()
            before = manager.current_step()
            inner.step()
            if (step + 1) % (work.PERIOD // count) == 0:
                members = manager.num_participants() if manager.current_step() > before else 0
                work.record(f"run{site}/metrics.jsonl", outer_jobs=members)


if sys.argv[1:]:
    train(*map(int, sys.argv[1:]))
else:
    server = LighthouseServer(bind=LIGHTHOUSE, min_replicas=1, join_timeout_ms=10_000)
    signal.pause()

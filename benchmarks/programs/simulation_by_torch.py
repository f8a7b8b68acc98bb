"""The federated job in PyTorch, with all clients of a round in one `torch.func.vmap`."""

import simulation_job as jobs
import torch
from simulation_torch_model import DEVICE, make_model, put_examples
from torch import func


def main() -> None:
    """Trains the job."""
    job = jobs.read_job()
    model = make_model(job).requires_grad_(False)
    params = dict(model.named_parameters())
    images, labels = put_examples(job, job.images, job.labels)
    test_images, test_labels = put_examples(job, job.test_images, job.test_labels)

    def compute_loss(
        own: dict[str, torch.Tensor], x: torch.Tensor, y: torch.Tensor
    ) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(func.functional_call(model, own, x), y)

    compute_gradients = func.vmap(func.grad(compute_loss), randomness="different")
    for number, cohort in enumerate(torch.tensor(job.cohorts, device=DEVICE), start=1):
        order = torch.rand(len(cohort), jobs.CLIENT_IMAGES, device=DEVICE).argsort(1)
        models = {name: x.expand(len(cohort), *x.shape).clone() for name, x in params.items()}
        for rows in (jobs.CLIENT_IMAGES * cohort[:, None] + order).split(jobs.BATCH_SIZE, dim=1):
            grads = compute_gradients(models, images[rows], labels[rows])
            torch._foreach_add_([*models.values()], [*grads.values()], alpha=-jobs.LEARNING_RATE)
        for name, x in params.items():
            x.copy_(models[name].mean(0))

        if number % jobs.EVALUATION_ROUNDS == 0:
            model.eval()
            logits = torch.cat([model(x) for x in test_images.split(jobs.TEST_BATCH_SIZE)])
            jobs.report_accuracy((logits.argmax(1) == test_labels).float().mean())
            model.train()


if __name__ == "__main__":
    main()

"""Names and arguments of earlier releases: they keep working, and a warning says what to write instead.

Names from papers and other libraries, such as `jd.fedavg`, do not work, and the error says what to write.

In the tables the old name is on the left, and what replaced it on the right. To rename something public, add
a row here, and mark its module with `keep_names`, or its class or function with `keep_arguments`.
"""

import functools
import os
import sys
import warnings
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType, SimpleNamespace
from typing import Any, TypeVar, cast

T = TypeVar("T", bound=Callable[..., Any])
Args = tuple[Any, ...]
Given = dict[str, Any]

# Modules of the applications, which used to be files in these packages.
MOVED = {
    "data": (
        *(
            "breast_cancer",
            "clicks",
            "coco",
            "german_credit",
            "image_files",
            "mnist1d",
            "parallel_texts",
        ),
        *(
            "photographs",
            "prepared_boxes",
            "rated_texts",
            "ratings",
            "scenes",
            "sounds",
            "tables",
            "text",
        ),
    ),
    "tasks": ("augment", "subwords"),
}

# Modules that have moved, each with its name on `jd`. An empty name means that its contents are now on `jd`
# itself.
MODULES = {
    "clock": "clock",
    "executor": "",
    "experiment": "",
    "faults": "faults",
    "network": "network",
    "scaling": "learning_rates",
    "targets": "targets",
    "waiting": "waiting",
    **{
        f"{package}.{name}": f"{package}.{name}"
        for package, names in MOVED.items()
        for name in names
    },
}

# Names in a module.
NAMES = {
    "jaxdist": {"Evaluation": "EvaluationResult", "scaling": "learning_rates"},
    "jaxdist.algorithms.base": {"Branches": "Variants"},
    "jaxdist.simulation.waiting": {"Meeting": "Exchange", "Waits": "Synchronization"},
    "jaxdist.worker": {
        "bound": "in_scope",
        "counted": "with_worker_count",
        "exchange": "all_to_all",
        "gather": "all_gather",
        "private": "is_per_worker",
        "scatter": "reduce_scatter",
        "silence": "forbid_communication",
        "total": "sum",
    },
}

# What papers and other libraries call an algorithm of `jd`, in any spelling, and what to write here.
ELSEWHERE = {
    "ddp": "all_reduce(optimizer)",
    "dsgd": "gossip(optimizer, jd.topology.ring(8))",
    "easgd": "elastic_averaging(optimizer, period=8, attraction=0.1)",
    "fedavg": "federated(optimizer, local_steps=20)",
    "fedopt": "federated(optimizer, jd.fedadam(0.01), local_steps=20)",
    "fedsgd": "all_reduce(optimizer)",
    "powersgd": "all_reduce(optimizer, reducer=jd.compress.power_sgd(2))",
    "sgp": "push_sum(optimizer, jd.topology.exponential(8))",
    "slowmo": "slow_momentum(optimizer, period=12, learning_rate=0.1)",
    "zero": "sharded_all_reduce(optimizer)",
}

# Arguments of a class, which are also its attributes, or of a function.
ARGUMENTS = {
    "Algorithm": {
        "branches": "variants",
        "method": "name",
        "sends": "bytes_per_step",
        "waits": "synchronization",
    },
    "Resize": {"says": "summary"},
    "Resized": {"said": "summary"},
    "Restored": {"said": "refused"},
    "Round": {"own": "self_weights"},
    "Synchronization": {"meeting": "exchange"},
    "Trainer": {"place": "put_batch"},
    "Variants": {"kinds": "size"},
    "bytes_by_branch": {"found": "listed"},
}

VARIABLES = {"JAXDIST_PATIENCE_SECONDS": "JAXDIST_STALL_TIMEOUT_SECONDS"}


def warn(old: str, new: str) -> None:
    """Warns at the user's line that uses an old form, and says what to write instead."""
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_code.co_filename == __file__:
        level, frame = level + 1, frame.f_back
    warnings.warn(f"{old} is deprecated; write {new}", DeprecationWarning, stacklevel=level)


def variable(name: str, default: str) -> str:
    """The value of an environment variable, or else of the old one that it replaced."""
    for old in (x for x, new in VARIABLES.items() if new == name and x in os.environ):
        warn(f"the environment variable {old}", name)
        default = os.environ[old]
    return os.environ.get(name, default)


def keep_names(module: str) -> None:
    """Makes the deprecated names of a module resolve to their replacements, with a warning."""
    names, namespace = NAMES[module], sys.modules[module]
    other = vars(namespace).get("__getattr__")
    public = module.replace("jaxdist.simulation", "jaxdist").replace("jaxdist", "jd")

    def get(name: str) -> Any:
        if name in names:
            warn(f"{public}.{name}", f"{public}.{names[name]}")
            return getattr(namespace, names[name])
        known = ELSEWHERE.get(name.lower().replace("_", "")) if public == "jd" else None
        if known:
            raise AttributeError(f"there is no jd.{name}; with an optax optimizer write jd.{known}")
        if other:
            return other(name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    # With `__getattr__ = ...` in the module itself, type checkers would accept any name of it.
    vars(namespace)["__getattr__"] = get


def keep_call(function: Callable[..., Any]) -> None:
    """Lets a module be called like its function, which had the module's name before there was a module."""
    module = sys.modules[function.__module__]

    def call(_: ModuleType, *args: Any, **given: Any) -> Any:
        warn(f"calling {module.__name__}", f"from {module.__name__} import {function.__name__}")
        return function(*args, **given)

    module.__class__ = type("CallableModule", (ModuleType,), {"__call__": call})


def keep_modules() -> None:
    """Lets old modules be imported; Python asks for them only if it finds no file of that name."""

    def find_spec(name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        package, _, module = name.partition(".")
        return ModuleSpec(name, loader) if package == "jaxdist" and module in MODULES else None

    def load(module: ModuleType) -> None:
        import jaxdist as jd

        new = MODULES[module.__name__.partition(".")[2]]
        package, _, name = f"jaxdist.{new}".rpartition(".")
        warn(f"the module {module.__name__}", f"from {package} import {name or '...'}")
        sys.modules[module.__name__] = attrgetter(new)(jd) if new else jd

    loader: Any = SimpleNamespace(create_module=lambda spec: None, exec_module=load)
    finder: Any = SimpleNamespace(find_spec=find_spec)
    sys.meta_path.append(finder)


def keep_arguments(kept: T) -> T:
    """Decorates a function or a class so that it still accepts its old arguments and attributes."""
    name, changed = kept.__name__, cast(Any, kept)
    if not isinstance(changed, type):
        return _taking(kept, name)
    made = "__init__" if "__init__" in vars(kept) else "__new__"
    for method in {made, "_replace"} & {*dir(kept)}:
        setattr(kept, method, _taking(getattr(kept, method), name, of_class=True))
    read = {old: (new, attrgetter(new)) for old, new in ARGUMENTS.get(name, {}).items()}
    for old, (new, get) in {**read, **ATTRIBUTES.get(name, {})}.items():
        setattr(kept, old, _attribute(f"{name}.{old}", new, get))
    return kept


def _taking(function: Any, name: str, *, of_class: bool = False) -> Any:
    """Wraps a function or a method so that it also accepts the old arguments of `name`."""
    renamed = ARGUMENTS.get(name, {})
    rewrite = REWRITES.get(name, lambda value, args, given: (args, given))

    @functools.wraps(function)
    def call(*args: Any, **given: Any) -> Any:
        for old in renamed.keys() & given.keys():
            warn(f"{old}= of {name}", f"{renamed[old]}=")
            given[renamed[old]] = given.pop(old)
        first, rest = args[:of_class], args[of_class:]
        value = first[0] if function.__name__ == "_replace" else None
        rest, given = rewrite(value, rest, given)
        return function(*first, *rest, **given)

    return call


def _attribute(old: str, new: str, get: Callable[[Any], Any]) -> property:
    def read(value: Any) -> Any:
        warn(old, f".{new}")
        return get(value)

    return property(read, doc=f"Deprecated, see `{new}`.")


def _algorithm(value: Any, args: Args, given: Given) -> tuple[Args, Given]:
    """Converts the old arguments of `Algorithm`, and infers a missing name from `update`."""
    is_old = callable(args[0]) if args else "update" in given and not given.get("name")
    if value is not None or not is_old:
        return args, given
    warn(
        "an Algorithm without a name as its first argument", 'Algorithm(name="mine", init=..., ...)'
    )
    fields = ["init", "gradient_at", "update", "readout", "active", "bytes_per_step", "report"]
    fields += ["synchronization", "resize", "variants", "name"]
    given = dict(zip(fields, args, strict=False)) | given
    update = given.get("update")
    while isinstance(update, functools.partial):
        update = update.func
    where = getattr(update, "__qualname__", type(update).__qualname__)
    name = (where.rpartition(".<locals>.")[0] or where).replace("<locals>.", "")
    return (), given | {"name": given.get("name") or name}


def _task(value: Any, args: Args, given: Given) -> tuple[Args, Given]:
    """Converts the old arguments of `Task`, which had the loss first, and one metric on one test set."""
    given = dict(given)
    of_old = {"accuracy", "test", "classes"} & given.keys()
    if of_old or (len(args) > 3 and callable(args[3])):
        fields = ("loss_fn", "init", "stream", "accuracy", "test", "classes")
        args, given = (), dict(zip(fields, args, strict=False)) | given
    classes = given.pop("classes", None)
    if classes is not None:
        import jaxdist as jd

        warn("classes= of Task", "check=functools.partial(jd.data.check_batch, classes=10)")
        given["check"] = functools.partial(jd.data.check_batch, classes=classes)
    if "accuracy" in given or "test" in given:
        import jaxdist as jd

        warn(
            "accuracy= and test= of Task",
            'evaluations={"test": jd.tasks.evaluation.accuracy(logits, test)}',
        )
        accuracy = given.pop("accuracy") if "accuracy" in given else value.accuracy
        test = given.pop("test") if "test" in given else value.test
        given["evaluations"] = {
            "test": jd.tasks.Evaluation(
                batches=lambda: [test],
                measure=lambda params, batch, key: {
                    "sums": {"accuracy": accuracy(params, batch)},
                    "weight": 1,
                },
                compute=lambda merged: {
                    "accuracy": float(merged["sums"]["accuracy"] / merged["weight"])
                },
                better="higher",
            )
        }
    return args, given


def _accuracy(task: Any) -> Callable[[Any, Any], Any]:
    """Rebuilds the deprecated `Task.accuracy`, a function of parameters and test examples."""

    def accuracy(params: Any, test: Any) -> Any:
        merged = task.evaluations["test"].measure(params, test, None)
        return merged["sums"]["accuracy"] / merged["weight"]

    return accuracy


def _test(task: Any) -> Any:
    """The test examples of a task."""
    import jax
    import numpy as np

    return jax.tree.map(lambda *x: np.concatenate(x), *task.evaluations["test"].batches())


def _experiment(value: Any, args: Args, given: Given) -> tuple[Args, Given]:
    """Moves the old options of `Experiment` that now belong to `Execution` into `execution`."""
    moved = {name: given.pop(name) for name in ATTRIBUTES["Experiment"] if name in given}
    if moved:
        import jaxdist as jd

        listed = ", ".join(f"{name}=..." for name in moved)
        warn(f"{listed} of Experiment", f"execution=jd.Execution({listed})")
        given["execution"] = given.get("execution", jd.Execution())._replace(**moved)
    return args, given


def _mlp(value: Any, args: Args, given: Given) -> tuple[Args, Given]:
    """Converts a `dtype` passed as the second argument of `MLP`, where `residual` is now, to a keyword."""
    if len(args) > 1 and not isinstance(args[1], bool):
        warn("a dtype as second argument of MLP", "dtype=...")
        features, dtype, *others = args
        return (features, *others), given | {"dtype": dtype}
    return args, given


def _happening(value: Any, args: Args, given: Given) -> tuple[Args, Given]:
    return (*args, *given.values()), {}


# Conversions for which a rename is not enough. `rewrite(value, args, given)` returns the current form of the
# arguments. `value` is the object that `_replace` changes, or None if a new one is constructed.
REWRITES: dict[str, Callable[[Any, Args, Given], tuple[Args, Given]]] = {
    "Algorithm": _algorithm,
    "Experiment": _experiment,
    "MLP": _mlp,
    "Task": _task,
    "happening": _happening,
}

# Attributes that are computed, each with what to write instead.
ATTRIBUTES: dict[str, dict[str, tuple[str, Callable[[Any], Any]]]] = {
    "Experiment": {
        name: (f"execution.{name}", attrgetter(f"execution.{name}"))
        for name in ("clock", "network", "overlap", "reproducible")
    },
    "Task": {
        "accuracy": ('evaluations["test"]', _accuracy),
        "classes": ("check", lambda task: getattr(task.check, "keywords", {}).get("classes")),
        "test": ('evaluations["test"]', _test),
    },
}

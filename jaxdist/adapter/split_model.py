"""A model as the engine holds it: a pytree of its arrays that knows their roles and how to merge them."""

import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax

from jaxdist.adapter import nnx_modules, roles, views
from jaxdist.adapter.leaves import format_path, is_module
from jaxdist.adapter.roles import NOTHING, Untrained
from jaxdist.adapter.selectors import PARAMS
from jaxdist.adapter.structure import Entry, Flat, Role, Structure, flatten
from jaxdist.adapter.views import View
from jaxdist.type_aliases import PyTree

_ROLES_WITH_GRADIENT = Role.TRAINED, Role.PERSONAL


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Layout:
    """The static information of a split model: its structure, and a `View` of the arrays of each role.

    Attributes:
      structure: how the model is merged.
      entries: the paths, the role and the annotation of each array.
      whole: all arrays.
      trained: those that have a gradient, including the personal ones.
      frozen: those that never change.
      mutable: those that the loss updates.
      named: the paths that the user has given as mutable.
      is_whole: whether `trained` is the model itself, and only some of its arrays are personal.
      has_gaps: whether `personal` and `common` have the structure of `trained`; see `views.select_with_gaps`.
    """

    structure: Structure
    entries: tuple[Entry, ...]
    whole: View
    trained: View
    frozen: View
    mutable: View
    named: frozenset[str]
    is_whole: bool
    has_gaps: bool = False

    def __repr__(self) -> str:
        return f"Layout({len(self.entries)} arrays)"

    @functools.cached_property
    def _hash(self) -> int:
        return hash(self.entries)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        # JAX compares layouts at each call of a step. They are usually identical, and slow to compare.
        if self is other:
            return True
        names = [field.name for field in dataclasses.fields(self)]
        return isinstance(other, Layout) and all(
            getattr(self, name) == getattr(other, name) for name in names
        )

    def indices(self, *wanted_roles: Role) -> set[int]:
        """The indices of the arrays that have one of these roles."""
        return {i for i, entry in enumerate(self.entries) if entry.role in wanted_roles}

    @functools.cached_property
    def personal(self) -> View:
        """The arrays that each worker trains for itself."""
        if self.has_gaps:
            return views.select_with_gaps(self.trained, self.indices(Role.PERSONAL))
        return views.select_part(self.trained, self.indices(Role.PERSONAL))

    @functools.cached_property
    def common(self) -> View:
        """The arrays that the algorithm trains."""
        if self.has_gaps:
            return views.select_with_gaps(self.trained, self.indices(Role.TRAINED))
        return views.select_part(self.trained, self.indices(Role.TRAINED), empty=())

    @functools.cached_property
    def returned(self) -> frozenset[str]:
        """The first keys of the paths under which the loss may return mutable arrays.

        An NNX module is updated in place, so a metric may have the name of one of its attributes.
        """
        if self.structure.is_module:
            return frozenset()

        paths = []
        for entry in self.entries:
            if entry.role == Role.MUTABLE and entry.module is None and not entry.is_optional:
                paths.append(format_path(entry.path))
        paths.extend(self.named)
        return frozenset(path.split("/")[0] for path in paths)

    def join(self, trained: PyTree, frozen: PyTree, mutable: PyTree) -> SplitModel:
        """The model with these parts."""
        arrays = self.trained.arrays(trained) | self.frozen.arrays(frozen)
        return self.build(arrays | self.mutable.arrays(mutable))

    def build(self, arrays: Sequence[Any] | Mapping[int, Any]) -> SplitModel:
        """The model with these arrays."""
        return SplitModel(self.whole.build(arrays), self)


@jax.tree_util.register_pytree_with_keys_class
@dataclasses.dataclass(frozen=True, eq=False)
class SplitModel:
    """The arrays of a model and its layout; as a pytree it has the key paths of `tree`.

    Attributes:
      tree: the arrays, as `layout.whole` has them.
      layout: the static information that merges them.
    """

    tree: PyTree
    layout: Layout

    def tree_flatten_with_keys(self) -> tuple[list[Any], Any]:
        """The children of `tree` as those of this node."""
        children, node = jax.tree.flatten_with_path(self.tree, lambda x: x is not self.tree)
        return [(keys[0], x) for keys, x in children], (self.layout, node)

    @classmethod
    def tree_unflatten(cls, static: Any, children: Any) -> SplitModel:
        """The opposite of `tree_flatten_with_keys`."""
        layout, node = static
        return cls(node.unflatten(children), layout)

    @property
    def arrays(self) -> list[Any]:
        """The arrays in the order of `layout.entries`."""
        by_index = self.layout.whole.arrays(self.tree)
        return [by_index[i] for i in range(len(by_index))]

    def parts(self) -> tuple[PyTree, PyTree, PyTree]:
        """The trained, the frozen and the mutable arrays."""
        arrays = self.arrays
        layout = self.layout
        return (
            layout.trained.build(arrays),
            layout.frozen.build(arrays),
            layout.mutable.build(arrays),
        )


def split(model: Any, untrained: Untrained = NOTHING) -> Any:
    """A model as the engine holds it.

    Returns:
      The model itself if it is a pytree of arrays that are all trained, or is split already; else a
      `SplitModel`.

    Raises:
      Refused: a selector matches nothing, or nothing is left to train.

    >>> model = {"params": {"body": 1.0, "head": 2.0}, "stats": 3.0}
    >>> split(model, Untrained(("stats",), ("params/body",))).parts()
    ({'params': {'head': 2.0}}, {'params': {'body': 1.0}}, {'stats': 3.0})
    """
    if isinstance(model, SplitModel):
        return model
    flat = flatten(model)
    if not flat.entries:
        return model

    entries = roles.assign_roles(flat, untrained)
    is_whole = (
        not (untrained.mutable or untrained.frozen)
        and all(entry.role in _ROLES_WITH_GRADIENT for entry in entries)
        and views.is_pytree(flat.structure, entries, model)
    )
    if is_whole and not untrained.personal:
        return model
    return _make_split_model(flat._replace(entries=entries), model, untrained, is_whole=is_whole)


def _make_split_model(
    flat: Flat, model: Any, untrained: Untrained, *, is_whole: bool
) -> SplitModel:
    structure, entries, leaves = flat
    whole = views.make_whole_view(structure, entries, model)

    def find_indices(*wanted_roles: Role) -> set[int]:
        return {i for i, entry in enumerate(entries) if entry.role in wanted_roles}

    mutable_paths = roles.collect_paths(untrained.mutable)
    untrained_paths = mutable_paths | roles.collect_paths(untrained.frozen)
    trained = views.select_part(whole, find_indices(*_ROLES_WITH_GRADIENT), empty=untrained_paths)
    frozen = views.select_part(whole, find_indices(Role.FROZEN))
    mutable = views.select_part(whole, find_indices(Role.MUTABLE))

    # A `SplitModel` takes over the children of its tree, and a single array has none.
    if jax.tree_util.all_leaves([whole.numbered]):
        whole = views.make_view({PARAMS: 0})

    layout = Layout(
        structure=structure,
        entries=entries,
        whole=whole,
        trained=trained,
        frozen=frozen,
        mutable=mutable,
        named=mutable_paths,
        is_whole=is_whole and not structure.is_module,
    )
    return layout.build([leaf.value for leaf in leaves])


def merge(params: Any) -> Any:
    """The opposite of `split`: a model of the type that the user has given."""
    if not isinstance(params, SplitModel):
        return params
    return params.layout.structure.merge(params.arrays)


def to_evaluate(params: Any) -> Any:
    """A new model from a split one, without dropout, and with the running statistics of its norms."""
    if isinstance(params, SplitModel):
        model = _set_inference_flags(params.layout.structure).merge(params.arrays)
    else:
        model = jax.tree.map(lambda x: x, params)

    for module in filter(is_module, jax.tree.leaves(model, is_module)):
        nnx_modules.set_evaluation_mode(module)
    return model


def _set_inference_flags(structure: Structure) -> Structure:
    """Does to a structure what `eqx.nn.inference_mode` does to a model."""
    slots = list(structure.slots)
    for i, slot in enumerate(slots):
        if slot.kind == "static" and slot.path[-1:] == ("inference",):
            slots[i] = slot._replace(value=True)
    return structure._replace(slots=tuple(slots))


def get_trained_part(params: Any) -> PyTree:
    """The arrays of a result of `split` that have a gradient."""
    if not isinstance(params, SplitModel):
        return params
    trained, _, _ = params.parts()
    return trained


def get_common_part(params: Any) -> PyTree:
    """The arrays of a result of `split` that the algorithm trains; the personal ones if it trains none."""
    if not isinstance(params, SplitModel):
        return params
    layout = params.layout
    view = layout.common if layout.common.indices else layout.trained
    return view.build(params.arrays)


def list_entries(params: Any) -> list[tuple[Entry, Any]]:
    """Each array of a model, split or not, with its `Entry`."""
    if isinstance(params, SplitModel):
        return [*zip(params.layout.entries, params.arrays, strict=True)]
    flat = flatten(params)
    return [(entry, leaf.value) for entry, leaf in zip(flat.entries, flat.leaves, strict=True)]


def replace_arrays(params: Any, arrays: Sequence[Any]) -> Any:
    """A result of `split` with other arrays, in the order of `list_entries`."""
    if isinstance(params, SplitModel):
        return params.layout.build(arrays)
    return flatten(params).structure.merge(arrays)


def make_other_views(params: Any) -> Iterator[SplitModel]:
    """The same NNX module, with its trained arrays in the other pytrees for which users write masks."""
    if not isinstance(params, SplitModel):
        flat = flatten(params)
        if not flat.structure.is_module:
            return
        params = _make_split_model(flat, params, NOTHING, is_whole=False)
        yield params

    layout = params.layout
    if layout.structure.is_module:
        for view in views.make_state_views(layout.structure, layout.trained.indices):
            yield SplitModel(params.tree, dataclasses.replace(layout, trained=view))


def make_views_with_gaps(params: Any) -> Iterator[SplitModel]:
    """The same model for masks and labels that also cover arrays which the optimizer does not get."""
    if not isinstance(params, SplitModel):
        return

    layout = params.layout
    trained_indices = set(layout.trained.indices)
    mask_views = [layout.trained, layout.whole]
    if layout.structure.is_module:
        weights = {i for i, entry in enumerate(layout.entries) if entry.is_param}
        mask_views += views.make_state_views(layout.structure, weights)

    for view in mask_views:
        trained = views.select_with_gaps(view, trained_indices)
        yield SplitModel(params.tree, dataclasses.replace(layout, trained=trained, has_gaps=True))

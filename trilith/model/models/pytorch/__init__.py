"""Run a user's PyTorch module as a model (docs/design/pytorch.md).

`module` creates the module, `checks` and `untrainable` try it at startup, and `model` trains it. `export` and
`runtimes` move it to ONNX Runtime, whose results `parity` and `checked_runtime` compare with those of PyTorch.
`changes` carries its weights over an edit. `described` stands in for `model` in a process without PyTorch.

Interface: `options.PyTorchModel` holds the job keys, and builds the model.
"""

"""What the run report says, once for each reason, when `sparse` sends gradients whole."""

REASONS = {
    "sums": (
        "sparse sends whole gradients while .grad still holds an earlier mean. To get slices, accumulate under "
        "no_sync(), and clear the gradients of all parameters in each step, or freeze those that are not trained."
    ),
    "irregular": (
        "sparse sends whole gradients, because the script has skipped a step or discarded gradients on some rank. It "
        "slices them again after 2 to 32 regular steps."
    ),
    "edited": (
        "sparse drops the delayed gradients and sends whole ones, because the script has zeroed or negated other "
        "elements of .grad than in the step before. Slices return once that stops changing. To keep them, put a mask "
        "or a sign that depends on the task into the loss."
    ),
    "restart": (
        "sparse drops the delayed gradients and starts again with whole ones, because the script has replaced, reset "
        "or loaded an optimizer or the weights. Slices return a few steps after the last such change."
    ),
    "outlier": (
        "sparse sends whole gradients in a step whose norm is not finite or far above a recent one, so that the "
        "script can clip or skip it as without decent-opt."
    ),
    "mask": (
        "sparse sends a matrix whole while its gradient looks masked, to keep its zeros. To get slices, apply a "
        "fixed mask to .grad after the backward pass."
    ),
    "thin": (
        "sparse never slices thin matrices, such as LoRA's, so it sends most of this model's gradients whole, and tau "
        "has little effect."
    ),
}

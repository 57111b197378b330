"""What the run report says, once for each reason, when `sparse` sends the gradients of replicas whole."""

REASONS = {
    "sums": (
        "sparse sends whole gradients while .grad still holds an earlier mean. To get slices, accumulate under "
        "no_sync(), and clear the gradients of all parameters in each step, or freeze those that are not trained."
    ),
    "irregular": (
        "sparse sends whole gradients, because the script has skipped a step, discarded gradients, accumulated outside "
        "no_sync(), reset weights, or edited .grad in a new way. It slices them once the steps are regular."
    ),
    "restart": (
        "sparse drops the delayed gradients and starts again with whole ones, because the script has replaced or "
        "loaded an optimizer or the weights. Slices return a few steps after the last such change."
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

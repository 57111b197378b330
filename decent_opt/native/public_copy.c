/* The step of compression/public_copy.py for one float32 segment, bit-identical to its torch code. */
#include "lanes.h"

#define SAMPLE 1024
#define PROBE 64
#define JITTER 2654435761

/* The compiler does not vectorize a conditional expression whose arms compute floats. */
INLINE float where(int is_a, float a, float b) { return float_of((bits_of(a) & -is_a) | (bits_of(b) & ~-is_a)); }
INLINE int32_t magnitude(float x) { return bits_of(x) & INT32_MAX; } /* ordered like |x|, with NaN as the largest */
INLINE int is_finite(float x) { return magnitude(x) < 0x7F800000; }

INLINE int64_t position(int64_t part, int64_t numel, int64_t count) {
    return part * numel / count + (part * JITTER >> 8) % (numel / count);
}

INLINE float move_of(float update, float lag, float look_ahead) {
    float move = lag + fmaf(update, look_ahead, 0); /* a plain product would be fused with the sum */
    return where((update != 0) & is_finite(move), move, 0);
}

/* The threshold is the `kept`-th largest move of the sample, or 0 if `kept` is 0. */
void publish(int64_t numel, int64_t kept, float look_ahead, float *restrict weights, uint16_t *restrict residual,
             float *restrict probe, const float *restrict before) {
    int64_t probed = least(numel, PROBE), sampled = least(numel, SAMPLE);
    int32_t edit = 0, bound = 0, reach = 0, threshold = 0, sample[SAMPLE];
    for (int64_t part = 0; part < probed; part++) {
        int64_t i = position(part, numel, probed);
        int32_t change = magnitude(before[i] - probe[part]), lag = magnitude(from_bfloat16(residual[i]));
        float update = weights[i] - before[i];
        int32_t move = magnitude(move_of(update, update, look_ahead));
        if (move > reach) reach = move;
        if (change > edit) edit = change;
        if (lag > bound) bound = lag;
    }
    if (edit > magnitude(float_of(bound) + float_of(reach))) memset(residual, 0, numel * sizeof *residual);

    for (int64_t part = 0; kept && part < sampled; part++) {
        int64_t i = position(part, numel, sampled);
        float update = weights[i] - before[i];
        sample[part] = magnitude(move_of(update, update + from_bfloat16(residual[i]), look_ahead));
    }
    for (int32_t bit = 1 << 30; kept && bit; bit >>= 1) {
        int32_t count = 0;
        for (int64_t part = 0; part < sampled; part++) count += sample[part] >= (threshold | bit);
        if (count >= kept) threshold |= bit;
    }

    for (int64_t i = 0; i < numel; i++) {
        float update = weights[i] - before[i];
        float lag = update + from_bfloat16(residual[i]);
        float move = move_of(update, lag, look_ahead);
        float moved = where(magnitude(move) >= threshold, before[i] + move, before[i]);
        weights[i] = where(is_finite(lag), moved, weights[i]);
        uint16_t rest = to_bfloat16(lag - (weights[i] - before[i]));
        residual[i] = rest & -is_finite(from_bfloat16(rest));
    }
    for (int64_t part = 0; part < probed; part++) probe[part] = weights[position(part, numel, probed)];
}

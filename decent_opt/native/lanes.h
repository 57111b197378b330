/* Definitions shared by the C kernels.

   The kernels are plain C, called through ctypes (cpu.py). The callers implement the same steps in torch, as the
   reference. A bucket's vector is stored in pieces: piece p has lengths[p] elements and begins at x[p], copy[p], ...

   Sums are accumulated in float32 over short runs of elements, and in double across them. */
#include <math.h>
#include <stdint.h>
#include <string.h>

#define BLOCK 2048 /* elements that stay in the L1 cache while two loops pass over them */
#ifdef __AVX2__
#include <immintrin.h>
#define LANES 8 /* elements of a register */
#else
#define LANES 4
#endif

#define INLINE static inline __attribute__((always_inline)) /* so that constant arguments cost nothing */

typedef float Lanes __attribute__((vector_size(4 * LANES)));
typedef int32_t Words __attribute__((vector_size(4 * LANES)));

static inline int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }
static inline uint32_t bits_of(float x) { uint32_t u; memcpy(&u, &x, 4); return u; }
static inline Lanes load(const float *x) { Lanes v; memcpy(&v, x, sizeof v); return v; }
static inline void store(float *x, Lanes v) { memcpy(x, &v, sizeof v); }
static inline float float_of(uint32_t u) { float x; memcpy(&x, &u, 4); return x; }

INLINE uint16_t to_bfloat16(float x) {
    uint32_t u = bits_of(x);
    return x != x ? 0x7FC0 : (u + 0x7FFF + (u >> 16 & 1)) >> 16;
}
INLINE float from_bfloat16(uint16_t h) { return float_of((uint32_t)h << 16); }

#ifdef __AVX2__
INLINE Lanes multiply_add(Lanes a, Lanes b, Lanes c) { return _mm256_fmadd_ps(a, b, c); }
#else
#define EACH(value) ({ Lanes each = {0}; for (int i = 0; i < LANES; i++) each[i] = (value); each; })
INLINE Lanes multiply_add(Lanes a, Lanes b, Lanes c) { return EACH(fmaf(a[i], b[i], c[i])); }
#endif

INLINE Lanes all(float x) { return x - (Lanes){0}; }
INLINE Lanes size_of(Lanes x) { return (Lanes)((Words)x & INT32_MAX); }
